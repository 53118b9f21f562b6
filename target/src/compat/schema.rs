//! The released schema types, which only the frozen [`routes`](super::routes) use.

use serde::de::Error as _;
use serde_json::Value;

use crate::http::request::{self, Input, Invalid};

#[derive(Clone, Copy, Debug)]
pub enum Shape {
    Text,
    /// An integer from 0 to this maximum.
    Number(u64),
    Fraction,
    Flag,
    Object(&'static Schema),
    List(&'static Shape),
}

#[derive(Clone, Copy, Debug)]
pub struct Field {
    pub name: &'static str,
    pub shape: Shape,
    /// Whether the field must be present and not `null`.
    pub required: bool,
    pub about: &'static str,
}

#[derive(Clone, Copy, Debug)]
pub struct Schema {
    pub name: &'static str,
    pub about: &'static str,
    pub fields: &'static [Field],
}

impl Shape {
    /// Removes the fields that later releases have added.
    pub(super) fn prune(&self, value: &mut Value) {
        match (self, value) {
            (Self::List(shape), Value::Array(items)) => items.iter_mut().for_each(|item| shape.prune(item)),
            (Self::Object(schema), Value::Object(members)) => members.retain(|name, member| {
                let field = schema.fields.iter().find(|field| field.name == name);
                field.inspect(|field| field.shape.prune(member)).is_some()
            }),
            _ => {}
        }
    }

    fn validate(&self, value: &Value) -> Result<(), Invalid> {
        let input = Input::new(value, false);
        match self {
            Self::Text => input.text().map(drop),
            Self::Number(max) => input.number(*max).map(drop),
            Self::Fraction if value.is_number() => Ok(()),
            Self::Fraction => Err(input.mismatch("a number")),
            Self::Flag => input.flag().map(drop),
            Self::Object(schema) => schema.validate(value),
            Self::List(shape) => {
                let mut items = input.list()?.iter().enumerate();
                items.try_for_each(|(index, item)| shape.validate(item).map_err(|error| error.in_item(index)))
            }
        }
    }
}

impl Schema {
    fn validate(&self, value: &Value) -> Result<(), Invalid> {
        let known: Vec<_> = self.fields.iter().map(|field| field.name).collect();
        let members = Input::new(value, false).object(&known)?;
        self.fields.iter().try_for_each(|field| match members.get(field.name) {
            None | Some(Value::Null) if !field.required => Ok(()),
            None => Err(Invalid::missing_field(field.name)),
            Some(member) => field.shape.validate(member).map_err(|error| error.in_field(field.name)),
        })
    }

    /// Validates an object.
    pub fn check(&self, value: &Value) -> Result<(), String> {
        self.validate(value).map_err(|error| error.to_string())
    }

    /// Parses and validates a query string as an object.
    pub fn parameters(&self, query: &str) -> Result<Value, String> {
        let mut object = request::parameters(query)?;
        for field in self.fields {
            let Some(value) = object.get_mut(field.name) else { continue };
            let typed = match field.shape {
                Shape::Number(max) => Input::new(value, true).number(max).map(Value::from),
                Shape::Flag => Input::new(value, true).flag().map(Value::from),
                _ => continue,
            };
            *value = typed.map_err(|error| error.in_field(field.name).to_string())?;
        }
        self.check(&object).map(|()| object)
    }
}
