//! The `#[test]` attribute of the system test suite.
//!
//! It has the same name as the built-in attribute, and replaces it, because the compiler silently
//! discards built-in `#[test]` functions in a target that has its own runner.

use proc_macro::{Delimiter, TokenStream, TokenTree};

/// Registers a function with `tests::runner`.
///
/// Each argument calls the method of `tests::runner::Test` with that name, as in
/// `#[test(long, needs(NETWORK, CC))]`. `#[ignore = "reason"]` and
/// `#[should_panic(expected = "text")]` work as usual, but require their text.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut calls = method_calls(arguments);
    let mut function: Vec<TokenTree> = Vec::new();
    for token in item {
        match attribute_call(&token) {
            Some(call) => {
                function.pop(); // the `#`
                calls += &call;
            }
            None => function.push(token),
        }
    }
    let name = function.iter().skip_while(|token| !is_ident(token, "fn")).nth(1);
    let name = name.expect("#[test] applies to functions");
    let registration = format!(
        "::tests::runner::submit! {{
            ::tests::runner::Test::new(concat!(module_path!(), \"::{name}\"), {name}){calls}
        }}"
    );
    let registration: TokenStream = registration.parse().expect("the registration is valid Rust");
    function.into_iter().chain(registration).collect()
}

fn method_calls(arguments: TokenStream) -> String {
    let mut tokens = arguments.into_iter();
    let mut calls = String::new();
    while let Some(token) = tokens.next() {
        calls += &match token {
            TokenTree::Punct(comma) if comma == ',' => continue,
            token if is_ident(&token, "needs") => {
                let Some(TokenTree::Group(list)) = tokens.next() else {
                    panic!("expected needs(REQUIREMENT, ...)");
                };
                format!(".needs({{ use ::tests::requirements::*; &[{}] }})", list.stream())
            }
            method => format!(".{method}()"),
        };
    }
    calls
}

/// Translates the brackets of `#[ignore]` or `#[should_panic]` into a method call.
fn attribute_call(token: &TokenTree) -> Option<String> {
    let TokenTree::Group(brackets) = token else { return None };
    if brackets.delimiter() != Delimiter::Bracket {
        return None;
    }
    let first = brackets.stream().into_iter().next()?;
    let method = ["ignore", "should_panic"].into_iter().find(|name| is_ident(&first, name))?;
    let text = match brackets.stream().into_iter().last()? {
        TokenTree::Group(arguments) => arguments.stream().into_iter().last(),
        last => Some(last),
    };
    let Some(TokenTree::Literal(text)) = text else {
        panic!("#[{method}] requires a string argument")
    };
    Some(format!(".{method}({text})"))
}

fn is_ident(token: &TokenTree, name: &str) -> bool {
    matches!(token, TokenTree::Ident(ident) if ident.to_string() == name)
}
