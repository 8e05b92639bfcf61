//! The types of kvctl's JSON documents.

use super::Envelope;
use schemars::{JsonSchema, SchemaGenerator};

/// The name of a JSON document, and the type that generates its JSON Schema.
#[derive(Clone, Copy)]
pub(crate) struct Schema {
    pub name: &'static str,
    pub describe: fn(&mut SchemaGenerator) -> schemars::Schema,
    /// Distinguishes the documents that share a name.
    pub type_id: std::any::TypeId,
}

impl Schema {
    /// Describes a document that is a `T`.
    pub(crate) const fn bare<T: JsonSchema + 'static>(name: &'static str) -> Self {
        Self { name, describe: T::json_schema, type_id: std::any::TypeId::of::<T>() }
    }

    /// Describes a document that is a `T` in an [`Envelope`].
    pub(crate) const fn enveloped<T: JsonSchema + 'static>(name: &'static str) -> Self {
        Self::bare::<Envelope<T>>(name)
    }
}
