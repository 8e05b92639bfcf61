//! The `#[test]` attribute of the system test suite.
//!
//! The attribute deliberately shadows the built-in one, because the compiler silently discards
//! built-in `#[test]` functions in a target that has a custom runner.

use proc_macro::{Delimiter, TokenStream, TokenTree};

/// Registers a test function with `tests::runner`.
///
/// Each argument is translated into a call to the `tests::runner::Test` method of the same name, as
/// in `#[test(long, needs(NETWORK, CURL))]`. `#[ignore = "reason"]` and `#[should_panic(expected =
/// "text")]` work as usual, except that the string argument is mandatory.
#[proc_macro_attribute]
pub fn test(arguments: TokenStream, item: TokenStream) -> TokenStream {
    let mut calls = arguments_to_method_calls(arguments);
    let mut function: Vec<TokenTree> = Vec::new();
    for token in item {
        match attribute_to_method_call(&token) {
            Some(call) => {
                function.pop(); // the `#`
                calls += &call;
            }
            None => function.push(token),
        }
    }
    let name = function.iter().skip_while(|token| !is_ident(token, "fn")).nth(1);
    let name = name.expect("#[test] can only be applied to a function");
    let registration = format!(
        "::tests::runner::submit! {{
            ::tests::runner::Test::new(concat!(module_path!(), \"::{name}\"), {name}){calls}
        }}"
    );
    let registration: TokenStream =
        registration.parse().expect("failed to parse the generated test registration");
    function.into_iter().chain(registration).collect()
}

fn arguments_to_method_calls(arguments: TokenStream) -> String {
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

/// Translates the bracketed part of an `#[ignore]` or `#[should_panic]` attribute into a method
/// call. Returns `None` for any other token.
fn attribute_to_method_call(token: &TokenTree) -> Option<String> {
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
