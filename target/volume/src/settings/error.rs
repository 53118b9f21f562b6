//! Why a setting is refused, whether it comes from a flag, a file or a request.

use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::path::PathBuf;

use lunkeep_common::config::ConfigError;
use lunkeep_common::limits::{CHAP_SECRET_LEN_MIN, KEY_VALUE_LEN_MAX};
use lunkeep_common::name::IscsiName;
use lunkeep_common::scsi::Lun;

use super::replicated::NotReplicated;
use crate::limits::{CHAP_SECRET_LEN_MAX, CONNECTIONS_PER_SESSION_MAX, MEMORY_BUDGET_MIN, SERIAL_LEN_MAX};

/// Minimum token length: 96 random bits in Base64.
pub(super) const TOKEN_LEN_MIN: usize = 16;

const OTHER_PORT: &str = "give one of them another port (0.0.0.0 and [::] cover every address of the host)";

/// An invalid value, or settings that do not go together. No message shows a secret.
#[derive(Debug, thiserror::Error)]
pub enum SettingError {
    #[error("{what} {text:?} must be {rule}")]
    Invalid { what: &'static str, text: String, rule: &'static str },
    #[error("{text:?} is not {form}")]
    Syntax { text: String, form: &'static str },
    #[error("{what} is {choices}, not {text:?}")]
    Choice { what: &'static str, choices: &'static str, text: String },
    #[error("announced address {0:?} is not HOST or HOST:PORT (an IPv6 address in brackets)")]
    Announce(String),
    #[error("{0:?} must be true or false")]
    Flag(String),
    #[error("{0} has 1 to {KEY_VALUE_LEN_MAX} bytes and no control characters")]
    KeyValue(&'static str),
    #[error("memory budget {0:?} must be a size of at least {min}M", min = MEMORY_BUDGET_MIN >> 20)]
    MemoryBudget(String),
    #[error("`max_connections` is at most {CONNECTIONS_PER_SESSION_MAX}")]
    Connections,

    #[error("the path of the image is missing")]
    NoPath,
    #[error("the path is empty")]
    EmptyPath,
    #[error(
        "unknown option {name:?}.{} The options are: {} (a comma within the path is written twice)",
        near.map(|near| format!(" Did you mean {near:?}?")).unwrap_or_default(), all.join(", ")
    )]
    UnknownOption { name: String, near: Option<&'static str>, all: Vec<&'static str> },
    #[error("{0} {1:?} appears twice")]
    Repeated(&'static str, String),
    #[error("option {name:?} must be written as {syntax}")]
    OptionSyntax { name: &'static str, syntax: &'static str },
    #[error("unknown driver {0:?}; expected qemu")]
    Driver(String),
    #[error("the block size must be 512 or 4096")]
    BlockSize,
    #[error("`volatile_cache` is a size of at least 4K, such as 64M")]
    CacheSize,
    #[error(
        "serial number {0:?} must be 1 to {SERIAL_LEN_MAX} printable ASCII characters without leading or trailing spaces"
    )]
    Serial(String),
    #[error("the width of the serial number must be 1 to {SERIAL_LEN_MAX}")]
    SerialWidth,
    #[error("{0:?} does not name a LUN: write TARGET/NUMBER")]
    LunAddress(String),
    #[error("a target has at most {max} LUNs", max = u32::from(Lun::NUMBER_MAX) + 1)]
    TooManyLuns,

    #[error("cannot read the secret file {}: {source}{}", path.display(), owner_advice(source))]
    SecretFile { path: PathBuf, source: io::Error },
    #[error("the environment variable {0} is not set")]
    NoVariable(String),
    #[error("the secret is empty")]
    EmptySecret,
    #[error(
        "the secret has {0} bytes; a CHAP secret needs at least {CHAP_SECRET_LEN_MIN} (RFC 7143 9.2.1), unless the \
         server has --allow-short-secrets"
    )]
    ShortSecret(usize),
    #[error("the secret has {0} bytes; at most {CHAP_SECRET_LEN_MAX} are supported")]
    LongSecret(usize),
    #[error("the secret has a control character; give such a secret in a file")]
    SecretCharacter,
    #[error(
        "the secret of CHAP user {user:?} is also the mutual CHAP secret of {own:?}: they must differ, even across targets"
    )]
    SharedSecret { user: String, own: String },
    #[error("the group's secrets are damaged")]
    DamagedSecrets,
    #[error("the token has {0} bytes; it needs at least {TOKEN_LEN_MIN}")]
    ShortToken(usize),
    #[error("the token has a space, or a character that is not printable ASCII")]
    TokenCharacter,

    /// A rule on which settings go together.
    #[error("{0}")]
    Combination(&'static str),
    #[error(
        "{} has no access rule, so no other host could log in at the portal {portal}; {advice}",
        target.as_ref().map_or("the target".into(), |name| format!("target {name}"))
    )]
    NoRule { target: Option<IscsiName>, portal: SocketAddr, advice: &'static str },
    #[error("two portals cannot listen on {0} and on {1}: {OTHER_PORT}")]
    SamePort(SocketAddr, SocketAddr),
    #[error("a portal listens on {portal}, so the control interface cannot listen on {web}: {OTHER_PORT}")]
    WebPort { portal: SocketAddr, web: SocketAddr },
    #[error(
        "{}: `volatile_cache` needs fault injection: start `serve` with --allow-faults, or set `faults = true`",
        .0.display()
    )]
    NeedsFaults(PathBuf),
    #[error("io_uring is unavailable: {0}; set the I/O engine to auto or threads")]
    NoIoUring(&'static io::Error),
    /// The state of an RBD LUN records only one target name and LUN number.
    #[error("{0} is an RBD LUN, which only one target can export; `same_as` cannot name it")]
    SameAsRbd(String),
    #[error("LUN {target}/{number} is not an RBD image, so a group cannot share it")]
    NotShareable { target: String, number: u16 },

    /// Adds the key, file or variable that a value comes from.
    #[error("{place}: {source}")]
    At { place: String, source: Box<dyn Error + Send + Sync> },
    #[error(transparent)]
    Replicated(#[from] NotReplicated),
    #[error(transparent)]
    File(#[from] ConfigError),
    /// The error of the type that parses or checks the value.
    #[error(transparent)]
    Value(Box<dyn Error + Send + Sync>),
}

impl SettingError {
    pub(super) fn invalid(what: &'static str, text: &str, rule: &'static str) -> Self {
        Self::Invalid { what, text: text.into(), rule }
    }

    pub(super) fn syntax(text: &str, form: &'static str) -> Self {
        Self::Syntax { text: text.into(), form }
    }

    pub(super) fn at(place: impl ToString, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::At { place: place.to_string(), source: source.into() }
    }

    pub(super) fn value(source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self::Value(source.into())
    }
}

impl From<SettingError> for String {
    fn from(error: SettingError) -> Self {
        error.to_string()
    }
}

/// The user who named the file is often root, while the server is not.
fn owner_advice(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::PermissionDenied => {
            format!(
                "; user {}, who runs the server, must be able to read it",
                rustix::process::geteuid().as_raw()
            )
        }
        _ => String::new(),
    }
}
