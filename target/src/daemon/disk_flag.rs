//! Parses `--disk PATH[,size=10G][,format=vhdx][,fixed][,ro][,removable][,block=4096][,serial=TEXT]`
//! `[,cache=none][,iops=N][,bandwidth=SIZE][,from=GOLDEN][,from_format=qcow2]`.

use std::str::FromStr;

use super::io::{self, LunIo};
use super::prepare::clone::Golden;
use super::size;
use super::spec::{CreateSpec, LunSpec};
use crate::image::Allocation;
use lunkeep_common::config::nearest;

/// A `--disk` flag without the options `cache`, `iops`, `bandwidth` and `from`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DiskFlag(pub LunSpec);

/// A `--disk` flag with all its options.
#[derive(Clone, Debug)]
pub(crate) struct DiskOptions {
    pub(crate) spec: LunSpec,
    pub(crate) io: LunIo,
    pub(crate) golden: Option<Golden>,
}

/// Each option's name and an example of its syntax.
const OPTIONS: [(&str, &str); 12] = [
    ("size", "size=10G"),
    ("format", "format=vhdx"),
    ("fixed", "fixed"),
    ("ro", "ro"),
    ("removable", "removable"),
    ("block", "block=4096"),
    ("serial", "serial=TEXT"),
    ("cache", "cache=none"),
    ("iops", "iops=1000"),
    ("bandwidth", "bandwidth=100M"),
    ("from", "from=GOLDEN"),
    ("from_format", "from_format=qcow2"),
];

impl FromStr for DiskFlag {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let DiskOptions { spec, io, golden } = text.parse()?;
        if io != LunIo::default() || golden.is_some() {
            return Err("the options cache, iops, bandwidth and from are not supported here".into());
        }
        Ok(Self(spec))
    }
}

impl FromStr for DiskOptions {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let mut parts = split(text).into_iter();
        let path = parts.next().filter(|path| !path.is_empty()).ok_or("the path of the image is missing")?;
        let mut lun = LunSpec::of(path);
        let (mut size, mut fixed, mut io) = (None, false, LunIo::default());
        let (mut from, mut from_format) = (None, None);
        let mut seen = Vec::new();
        for part in parts {
            let (name, value) = match part.split_once('=') {
                Some((name, value)) => (name.trim().to_owned(), Some(value.to_owned())),
                None => (part.trim().to_owned(), None),
            };
            if seen.contains(&name) {
                return Err(format!("option {name:?} appears twice"));
            }
            match (name.as_str(), value) {
                ("size", Some(value)) => size = Some(size::parse(&value)?),
                ("format", Some(value)) => lun.format = Some(value.parse()?),
                ("block", Some(value)) => lun.logical_block = Some(logical_block(&value)?),
                ("serial", Some(value)) => lun.serial = Some(value.parse()?),
                ("cache", Some(value)) => io.cache = value.parse()?,
                ("iops", Some(value)) => io.limits.iops = io::iops(&value)?,
                ("bandwidth", Some(value)) => io.limits.bandwidth = io::bandwidth(&value)?,
                ("from", Some(value)) => from = Some(value.into()),
                ("from_format", Some(value)) => from_format = Some(value.parse()?),
                ("fixed", None) => fixed = true,
                ("ro", None) => lun.read_only = true,
                ("removable", None) => lun.removable = true,
                (other, _) => return Err(unknown(other)),
            }
            seen.push(name);
        }
        match (size, fixed) {
            (Some(size), fixed) => {
                let allocation = if fixed { Allocation::Fixed } else { Allocation::Dynamic };
                lun.create = Some(CreateSpec { size, allocation });
            }
            (None, false) => {}
            (None, true) => {
                return Err(
                    "\"fixed\" applies only when an image is created: add a size, such as size=10G".into()
                );
            }
        }
        let golden = Golden::new(&lun.path, from, from_format)?;
        Ok(Self { spec: lun, io, golden })
    }
}

/// Parses a logical block size.
///
/// # Errors
/// Fails unless it is 512 or 4096.
fn logical_block(text: &str) -> Result<u32, String> {
    match text {
        "512" => Ok(512),
        "4096" => Ok(4096),
        _ => Err(format!("block size {text:?} must be 512 or 4096")),
    }
}

fn unknown(name: &str) -> String {
    let known = OPTIONS.iter().find(|(known, _)| *known == name);
    if let Some((_, written)) = known {
        return format!("option {name:?} must be written as {written}");
    }
    let near = nearest::of(name, OPTIONS.iter().map(|(known, _)| *known));
    let all: Vec<_> = OPTIONS.iter().map(|(_, written)| *written).collect();
    let near = near.map_or_else(String::new, |near| format!(" Did you mean {near:?}?"));
    format!(
        "unknown option {name:?}.{near} The options are: {} (a comma within the path is written twice)",
        all.join(", ")
    )
}

/// Splits at commas; two commas in a row stand for one within a part.
fn split(text: &str) -> Vec<String> {
    let mut parts = vec![String::new()];
    let mut rest = text.chars().peekable();
    while let Some(c) = rest.next() {
        match c {
            ',' if rest.next_if_eq(&',').is_none() => parts.push(String::new()),
            c => parts.last_mut().into_iter().for_each(|part| part.push(c)),
        }
    }
    parts
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::image::Format;

    fn parse(text: &str) -> Result<LunSpec, String> {
        text.parse::<DiskFlag>().map(|flag| flag.0)
    }

    #[test]
    fn bare_path_has_no_options() {
        let lun = parse("dir/shared.vhdx").unwrap();
        assert_eq!(lun.path.to_str(), Some("dir/shared.vhdx"));
        assert_eq!((lun.format, lun.create, lun.read_only, lun.serial), (None, None, false, None));
    }

    #[test]
    fn options_parse_in_any_order() {
        let lun = parse("a.img,fixed,block=4096,serial=S 1,size=10G,format=raw,ro").unwrap();
        assert_eq!(lun.format, Some(Format::Raw));
        let create = CreateSpec { size: 10 << 30, allocation: Allocation::Fixed };
        assert_eq!((lun.create, lun.logical_block), (Some(create), Some(4096)));
        assert!(lun.read_only);
        assert_eq!(lun.serial.unwrap().as_str(), "S 1");
    }

    #[test]
    fn block_size_needs_no_size() {
        let lun = parse("a.raw,block=4096").unwrap();
        assert_eq!((lun.create, lun.logical_block), (None, Some(4096)));
    }

    #[test]
    fn doubled_comma_is_literal() {
        let lun = parse("a,,b.raw,ro").unwrap();
        assert_eq!(lun.path.to_str(), Some("a,b.raw"));
        assert!(lun.read_only);
    }

    #[test]
    fn errors_suggest_nearest_option() {
        for (text, part) in [
            ("", "path"),
            (",ro", "path"),
            ("a,siz=1G", "Did you mean \"size\"?"),
            ("a,read_only", "The options are: size=10G"),
            ("a,size", "must be written as size=10G"),
            ("a,ro=1", "must be written as ro"),
            ("a,size=1X", "\"1X\""),
            ("a,format=vmdk", "vmdk"),
            ("a,block=1024,size=1G", "512 or 4096"),
            ("a,fixed", "add a size"),
            ("a,ro,ro", "twice"),
            ("a,cache=none", "not supported here"),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(part), "{text}: {error}");
        }
    }
}
