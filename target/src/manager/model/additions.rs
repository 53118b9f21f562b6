//! The requests that add LUNs and targets, directly or by a reload.

use std::collections::BTreeMap;
use std::fmt;
use std::path::PathBuf;
use std::sync::LazyLock;

use serde::de::{Error as _, MapAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::Value;

use super::requests::Redirect;
use crate::settings::login::LoginKeys;
use crate::settings::lun::{Kind, LunOption, LunSettings, OPTIONS};

/// A LUN to serve. Set exactly one of `path` and `same_as`.
#[derive(Clone, Default, Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct NewLun {
    /// LUN number, 0 to 16383; absent: the lowest free number.
    pub(crate) number: Option<u16>,
    /// Absolute path of the image.
    pub(crate) path: Option<PathBuf>,
    /// Another LUN to export here too, as `TARGET/NUMBER`.
    pub(crate) same_as: Option<String>,
    #[serde(flatten)]
    pub(crate) options: Options,
}

/// A LUN to add. Set exactly one of `path` and `same_as`.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AddLun {
    /// The target; optional if there is only one.
    pub(crate) target: Option<String>,
    /// Allow reusing a LUN number under which a logged-in initiator has seen a different disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) force: bool,
    #[serde(flatten)]
    pub(crate) lun: NewLun,
}

/// New options for a LUN. Only `read_only`, `removable`, `write_through` and the identifiers can change. An omitted
/// option keeps its value, and null restores its default. If other LUNs export the same disk, `read_only` changes
/// only this one.
#[derive(Serialize)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct UpdateLun {
    /// `TARGET/NUMBER`, or `NUMBER` if only one target is served.
    pub(crate) lun: String,
    /// Make it read-only even if a logged-in initiator has written to it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) force: bool,
    #[serde(flatten)]
    pub(crate) options: Options,
}

/// A target to add.
#[derive(Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct AddTarget {
    /// iSCSI name.
    pub(crate) name: String,
    /// Human-readable alias.
    pub(crate) alias: Option<String>,
    /// The target's LUNs.
    #[serde(default)]
    pub(crate) luns: Vec<NewLun>,
    /// CHAP user name that initiators log in with.
    pub(crate) chap_user: Option<String>,
    /// Absolute path of the file containing the CHAP secret.
    pub(crate) chap_secret_file: Option<PathBuf>,
    /// Initiators that may log in. Without these, CHAP, `allow_from` or `others`, only the server's user and root on
    /// this host may.
    #[serde(default)]
    pub(crate) initiators: Vec<String>,
    /// Addresses or networks (CIDR) from which initiators may log in; empty: any.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub(crate) allow_from: Vec<String>,
    /// Access for initiators not listed in `initiators`: `allow`, `read-only` or `deny`. Defaults to `deny`
    /// if that list is not empty.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) others: Option<String>,
    /// Make all logins of an initiator name one port.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) one_port_per_name: bool,
    /// The login keys to offer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) login: Option<LoginKeys>,
    /// Portal groups that expose the target; empty: all.
    #[serde(default)]
    pub(crate) portal_groups: Vec<u16>,
    /// Redirect logins to this portal.
    pub(crate) redirect: Option<Redirect>,
    /// Allow reusing a LUN number under which initiators of a gateway have seen a different disk.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) force: bool,
}

/// Reloads the configuration.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
#[cfg_attr(test, derive(schemars::JsonSchema))]
pub(crate) struct Reload {
    /// Show changes without applying them.
    pub(crate) check: bool,
    /// Go on even if a LUN number is reused for a different disk, a writing initiator is cut off, or the only copy of
    /// some data is dropped.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) force: bool,
}

/// The options of an image, by key. Only those that are set are sent, since an older server refuses the keys
/// that it does not know.
#[derive(Clone, Default, Serialize)]
pub(crate) struct Options(BTreeMap<String, Value>);

impl Options {
    /// The options that turn `old` into `new`.
    pub(crate) fn between(old: &LunSettings, new: &LunSettings) -> Self {
        let mut set = Self::from(new).0;
        Self(old.differences(new).map(|option| (option.key.into(), set.remove(option.key).into())).collect())
    }

    /// These options, overridden by `changes`.
    pub(crate) fn with(mut self, changes: Self) -> Self {
        self.0.extend(changes.0);
        self
    }

    pub(crate) fn remove(&mut self, key: &str) {
        self.0.remove(key);
    }

    pub(crate) fn contains(&self, key: &str) -> bool {
        self.0.contains_key(key)
    }

    /// The options that are set, with their values as [`LunOption::set`] takes them.
    pub(crate) fn values(&self) -> impl Iterator<Item = (&'static LunOption, String)> {
        self.0.iter().filter_map(|(key, value)| {
            let option = LunOption::with_key(key)?;
            match value {
                Value::Null | Value::Bool(false) => None,
                _ if value == 0 && matches!(option.kind, Kind::Limit | Kind::SizeLimit) => None,
                Value::String(text) => Some((option, text.clone())),
                other => Some((option, other.to_string())),
            }
        })
    }
}

impl From<&LunSettings> for Options {
    fn from(lun: &LunSettings) -> Self {
        let value = |kind, text: String| match kind {
            Kind::Text | Kind::Path => text.into(),
            Kind::Flag => true.into(),
            Kind::Number | Kind::Size | Kind::Limit | Kind::SizeLimit => text.parse::<u64>().ok().into(),
        };
        Self(lun.options().map(|(option, text)| (option.key.into(), value(option.kind, text))).collect())
    }
}

/// The fields of all requests that have [`Options`]. They are read without `serde(flatten)`, whose errors
/// cannot name a field.
#[derive(Default)]
struct LunFields {
    target: Option<String>,
    force: bool,
    lun: Option<String>,
    new: NewLun,
}

type FieldNames = LazyLock<Vec<&'static str>>;

fn with_options(own: &[&'static str]) -> Vec<&'static str> {
    own.iter().copied().chain(OPTIONS.iter().map(|option| option.key)).collect()
}

/// Reads the fields with the given names.
struct LunVisitor(&'static [&'static str]);

impl LunFields {
    fn read<'de, D: Deserializer<'de>>(
        deserializer: D,
        names: &'static FieldNames,
    ) -> Result<Self, D::Error> {
        deserializer.deserialize_struct("LunFields", names, LunVisitor(names))
    }
}

impl<'de> Visitor<'de> for LunVisitor {
    type Value = LunFields;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<LunFields, A::Error> {
        let mut fields = LunFields::default();
        while let Some(name) = map.next_key::<String>()? {
            match self.0.iter().copied().find(|known| *known == name) {
                Some("target") => fields.target = map.next_value()?,
                Some("force") => fields.force = map.next_value()?,
                Some("lun") => fields.lun = Some(map.next_value()?),
                Some("number") => fields.new.number = map.next_value()?,
                Some("path") => fields.new.path = map.next_value()?,
                Some("same_as") => fields.new.same_as = map.next_value()?,
                other => {
                    let Some(option) = other.and_then(LunOption::with_key) else {
                        return Err(A::Error::unknown_field(&name, self.0));
                    };
                    let value = match option.kind {
                        Kind::Flag => map.next_value::<Option<bool>>()?.into(),
                        Kind::Text | Kind::Path => map.next_value::<Option<String>>()?.into(),
                        Kind::Number => map.next_value::<Option<u32>>()?.into(),
                        Kind::Size | Kind::Limit | Kind::SizeLimit => map.next_value::<Option<u64>>()?.into(),
                    };
                    fields.new.options.0.insert(name, value);
                }
            }
        }
        Ok(fields)
    }
}

impl<'de> Deserialize<'de> for NewLun {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        static NAMES: FieldNames = LazyLock::new(|| with_options(&["number", "path", "same_as"]));
        Ok(LunFields::read(deserializer, &NAMES)?.new)
    }
}

impl<'de> Deserialize<'de> for AddLun {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        static NAMES: FieldNames =
            LazyLock::new(|| with_options(&["target", "force", "number", "path", "same_as"]));
        let LunFields { target, force, new, .. } = LunFields::read(deserializer, &NAMES)?;
        Ok(Self { target, force, lun: new })
    }
}

impl<'de> Deserialize<'de> for UpdateLun {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        static NAMES: FieldNames = LazyLock::new(|| with_options(&["lun", "force"]));
        let LunFields { lun, force, new, .. } = LunFields::read(deserializer, &NAMES)?;
        Ok(Self { lun: lun.ok_or_else(|| D::Error::missing_field("lun"))?, force, options: new.options })
    }
}

#[cfg(test)]
impl schemars::JsonSchema for Options {
    fn schema_name() -> std::borrow::Cow<'static, str> {
        "Options".into()
    }

    fn json_schema(generator: &mut schemars::SchemaGenerator) -> schemars::Schema {
        let property = |option: &LunOption| {
            let mut schema = match option.kind {
                Kind::Flag => generator.subschema_for::<bool>(),
                Kind::Text | Kind::Path => generator.subschema_for::<String>(),
                Kind::Number => generator.subschema_for::<u32>(),
                Kind::Size | Kind::Limit | Kind::SizeLimit => generator.subschema_for::<u64>(),
            };
            schema.insert("description".into(), option.about.into());
            (option.key.to_owned(), schema.to_value())
        };
        let properties: serde_json::Map<_, _> = OPTIONS.iter().map(property).collect();
        schemars::json_schema!({ "type": "object", "properties": properties })
    }
}
