//! The structure of `saveconfig.json`, with the defaults that rtslib applies when it restores one.

use std::collections::BTreeMap;
use std::path::PathBuf;

use serde::de::{Error as _, IgnoredAny};
use serde::{Deserialize, Deserializer};
use serde_json::Value;

use crate::import::error::ImportError;

/// The JSON members that match no field of the enclosing struct.
pub(super) type Rest = BTreeMap<String, Value>;

/// Numeric and boolean attributes. A hand-edited file may have them as quoted strings.
#[derive(Default, Deserialize)]
pub(super) struct Attributes(BTreeMap<String, Value>);

impl Attributes {
    pub(super) fn number(&self, name: &'static str, default: i64) -> Result<i64, ImportError> {
        let Some(value) = self.0.get(name) else { return Ok(default) };
        text(value).trim().parse().map_err(|_| ImportError::Attribute(name))
    }
}

/// Converts a JSON value to the string that rtslib would pass to the kernel.
pub(super) fn text(value: &Value) -> String {
    match value {
        Value::String(text) => text.clone(),
        Value::Null => String::new(),
        other => other.to_string(),
    }
}

/// A boolean, or 0 or 1.
#[derive(Clone, Copy, Default)]
pub(super) struct Flag(pub(super) bool);

impl<'de> Deserialize<'de> for Flag {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        match Value::deserialize(deserializer)? {
            Value::Bool(set) => Ok(Self(set)),
            value if value == 0 || value == 1 => Ok(Self(value == 1)),
            _ => Err(D::Error::custom("expected true or false, without quotes")),
        }
    }
}

#[derive(Deserialize)]
pub(super) struct File {
    #[serde(default)]
    pub(super) fabric_modules: Vec<Fabric>,
    #[serde(default)]
    pub(super) storage_objects: Vec<StorageObject>,
    #[serde(default)]
    pub(super) targets: Vec<Target>,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct Fabric {
    pub(super) name: String,
    #[serde(default)]
    pub(super) discovery_enable_auth: Flag,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct StorageObject {
    pub(super) name: String,
    pub(super) plugin: String,
    pub(super) dev: Option<PathBuf>,
    pub(super) size: Option<u64>,
    pub(super) wwn: Option<String>,
    #[serde(default)]
    pub(super) readonly: Flag,
    #[serde(default)]
    pub(super) write_back: Flag,
    #[serde(default)]
    pub(super) attributes: Attributes,
    #[serde(default)]
    pub(super) alua_tpgs: Vec<AluaGroup>,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct AluaGroup {
    pub(super) name: String,
    #[serde(default)]
    pub(super) alua_access_state: u8,
}

#[derive(Deserialize)]
pub(super) struct Target {
    pub(super) wwn: String,
    pub(super) fabric: String,
    #[serde(default)]
    pub(super) tpgs: Vec<Group>,
    /// Ignored: only fabrics other than iSCSI have parameters at the target level.
    #[serde(default, rename = "parameters")]
    _parameters: IgnoredAny,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

/// A target portal group.
#[derive(Deserialize)]
pub(super) struct Group {
    pub(super) tag: Option<u16>,
    pub(super) enable: Option<Flag>,
    #[serde(default)]
    pub(super) attributes: Attributes,
    #[serde(default)]
    pub(super) parameters: BTreeMap<String, Value>,
    #[serde(default)]
    pub(super) luns: Vec<Lun>,
    #[serde(default)]
    pub(super) portals: Vec<Portal>,
    #[serde(default)]
    pub(super) node_acls: Vec<Acl>,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct Lun {
    pub(super) index: u64,
    pub(super) storage_object: String,
    pub(super) alua_tg_pt_gp_name: Option<String>,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct Portal {
    pub(super) ip_address: String,
    pub(super) port: u16,
    #[serde(default)]
    pub(super) iser: Flag,
    #[serde(default)]
    pub(super) offload: Flag,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct Acl {
    pub(super) node_wwn: String,
    #[serde(default)]
    pub(super) attributes: Attributes,
    #[serde(default)]
    pub(super) mapped_luns: Vec<MappedLun>,
    #[serde(flatten)]
    pub(super) rest: Rest,
}

#[derive(Deserialize)]
pub(super) struct MappedLun {
    pub(super) index: u64,
    pub(super) tpg_lun: u64,
    #[serde(default)]
    pub(super) write_protect: Flag,
    #[serde(flatten)]
    pub(super) rest: Rest,
}
