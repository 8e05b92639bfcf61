//! Validates JSON documents against the schemas that `kvctl schema` prints.

use serde_json::Value;

/// Describes the constraints that the document violates, or returns `None` if it is valid.
///
/// # Panics
/// If the schema is invalid.
pub fn find_violations(schema: &Value, document: &Value) -> Option<String> {
    const LOCATION: &str = "urn:kvctl:schema";
    let (mut compiler, mut schemas) = (boon::Compiler::new(), boon::Schemas::new());
    compiler.add_resource(LOCATION, schema.clone()).expect("the location must be valid");
    let index = compiler.compile(LOCATION, &mut schemas).expect("the schema must be valid");
    schemas.validate(document, index).err().map(|error| format!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn undeclared_field_is_a_violation() {
        let schema = json!({"properties": {"a": {}}, "additionalProperties": false});
        assert_eq!(find_violations(&schema, &json!({"a": 1})), None);
        assert!(find_violations(&schema, &json!({"b": 1})).is_some());
    }
}
