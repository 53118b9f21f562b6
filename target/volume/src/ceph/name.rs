//! Names of RBD images.

use std::fmt;
use std::str::FromStr;

/// `rbd:POOL/[NAMESPACE/]IMAGE`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ImageName {
    pub(crate) pool: String,
    pub(crate) namespace: Option<String>,
    pub image: String,
}

impl ImageName {
    /// The prefix that distinguishes the name of an RBD image from a path.
    pub const PREFIX: &str = "rbd:";
}

impl fmt::Display for ImageName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}/", Self::PREFIX, self.pool)?;
        if let Some(namespace) = &self.namespace {
            write!(f, "{namespace}/")?;
        }
        f.write_str(&self.image)
    }
}

#[derive(Debug, thiserror::Error)]
pub enum InvalidImageName {
    #[error("{0:?} is not of the form rbd:POOL/IMAGE or rbd:POOL/NAMESPACE/IMAGE")]
    Syntax(String),
    #[error("{0:?} names a snapshot; make an image of it with `rbd clone`")]
    Snapshot(String),
}

impl FromStr for ImageName {
    type Err = InvalidImageName;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let malformed = || InvalidImageName::Syntax(text.into());
        let parts: Vec<_> = text.strip_prefix(Self::PREFIX).ok_or_else(malformed)?.split('/').collect();
        if parts.iter().any(|part| part.is_empty() || part.contains(char::is_control)) {
            return Err(malformed());
        }
        let (pool, namespace, image) = match parts[..] {
            [pool, image] => (pool, None, image),
            [pool, namespace, image] => (pool, Some(namespace), image),
            _ => return Err(malformed()),
        };
        if image.contains('@') {
            return Err(InvalidImageName::Snapshot(text.into()));
        }
        Ok(Self { pool: pool.into(), namespace: namespace.map(Into::into), image: image.into() })
    }
}
