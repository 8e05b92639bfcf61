//! A validator for the subset of JSON Schema 2020-12 that `kvctl schema` prints.
//!
//! A general-purpose validator would take longer to compile than the entire test suite. This
//! validator panics on any keyword that it does not implement, so it never accepts a document by
//! ignoring a constraint.

use serde_json::Value;

const TYPES: [&str; 7] = ["null", "boolean", "integer", "number", "string", "array", "object"];

/// Returns one message for each constraint that the document violates.
///
/// # Panics
/// If the schema is malformed or has an unsupported keyword.
pub fn find_violations(schema: &Value, document: &Value) -> Vec<String> {
    assert_schema_supported(schema);
    validate(schema, document, "")
}

fn assert_schema_supported(schema: &Value) {
    if schema.is_boolean() {
        return;
    }
    for (keyword, argument) in schema.as_object().expect("a schema must be an object or a boolean")
    {
        match (keyword.as_str(), argument) {
            ("$schema" | "title" | "description" | "format", Value::String(_))
            | ("minimum" | "maximum", Value::Number(_))
            | ("enum", Value::Array(_))
            | ("const" | "default", _) => {}
            ("required", Value::Array(names)) if names.iter().all(Value::is_string) => {}
            ("type", names)
                if as_value_slice(names).iter().all(|it| TYPES.iter().any(|t| it == t)) => {}
            ("properties", Value::Object(schemas)) => {
                schemas.values().for_each(assert_schema_supported)
            }
            ("anyOf" | "oneOf", Value::Array(schemas)) => {
                schemas.iter().for_each(assert_schema_supported)
            }
            ("items" | "additionalProperties", schema) => assert_schema_supported(schema),
            _ => panic!("unsupported schema keyword {keyword}: {argument}"),
        }
    }
}

fn validate(schema: &Value, value: &Value, path: &str) -> Vec<String> {
    let Some(keywords) = schema.as_object() else {
        return Vec::from_iter((schema == false).then(|| format!("{path} is not allowed")));
    };
    let mut found = Vec::new();
    for (keyword, argument) in keywords {
        let arguments = as_value_slice(argument);
        let matches = || arguments.iter().filter(|it| validate(it, value, path).is_empty()).count();
        let holds = match (keyword.as_str(), value) {
            ("type", _) => arguments.iter().any(|name| has_type(value, name)),
            ("const", _) => value == argument,
            ("enum", _) => arguments.contains(value),
            ("anyOf", _) => matches() > 0,
            ("oneOf", _) => matches() == 1,
            ("minimum", Value::Number(number)) => number.as_f64() >= argument.as_f64(),
            ("maximum", Value::Number(number)) => number.as_f64() <= argument.as_f64(),
            ("required", Value::Object(fields)) => {
                arguments.iter().filter_map(Value::as_str).all(|name| fields.contains_key(name))
            }
            _ => true,
        };
        if !holds {
            found.push(format!("{path} violates {keyword} {argument}"));
        }
    }
    for (name, field) in value.as_object().into_iter().flatten() {
        if let Some(schema) = schema["properties"].get(name).or(schema.get("additionalProperties"))
        {
            found.extend(validate(schema, field, &format!("{path}/{name}")));
        }
    }
    if let (Some(schema), Some(items)) = (schema.get("items"), value.as_array()) {
        for (index, item) in items.iter().enumerate() {
            found.extend(validate(schema, item, &format!("{path}/{index}")));
        }
    }
    found
}

fn has_type(value: &Value, name: &Value) -> bool {
    match value {
        Value::Null => name == "null",
        Value::Bool(_) => name == "boolean",
        Value::Number(number) => name == "number" || (name == "integer" && !number.is_f64()),
        Value::String(_) => name == "string",
        Value::Array(_) => name == "array",
        Value::Object(_) => name == "object",
    }
}

fn as_value_slice(value: &Value) -> &[Value] {
    value.as_array().map_or(std::slice::from_ref(value), Vec::as_slice)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn every_keyword_accepts_valid_and_rejects_invalid_documents() {
        let closed = json!({"properties": {"a": {"type": "null"}}, "additionalProperties": false});
        let numbers = json!([{"type": "number"}, {"type": "integer"}]);
        for (schema, valid, invalid) in [
            (json!({"type": "integer"}), json!(1), json!(1.5)),
            (json!({"type": ["string", "null"]}), json!(null), json!(true)),
            (json!({"const": [1]}), json!([1]), json!(1)),
            (json!({"enum": ["a", "b"]}), json!("b"), json!("c")),
            (json!({"minimum": 0}), json!(0), json!(-1)),
            (json!({"maximum": 255}), json!(255), json!(256)),
            (json!({"required": ["a"]}), json!({"a": null}), json!({"b": 1})),
            (json!({"items": {"type": "string"}}), json!(["a"]), json!(["a", 1])),
            (json!({"anyOf": numbers}), json!(1), json!("1")),
            (json!({"oneOf": numbers}), json!(1.5), json!(1)),
            (closed.clone(), json!({"a": null}), json!({"a": 1})),
            (closed, json!({}), json!({"b": null})),
        ] {
            assert_eq!(find_violations(&schema, &valid), [""; 0], "{schema}");
            assert_eq!(find_violations(&schema, &invalid).len(), 1, "{schema}");
        }
    }

    #[test]
    #[should_panic(expected = "unsupported schema keyword pattern")]
    fn unsupported_keyword_panics_even_for_an_absent_property() {
        find_violations(&json!({"properties": {"a": {"pattern": "x"}}}), &json!({}));
    }
}
