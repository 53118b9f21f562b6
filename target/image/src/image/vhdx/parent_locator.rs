//! The parent locator of a differencing disk (MS-VHDX 2.6.2.6): key-value pairs with the parent's paths and
//! its data write GUID.

use uuid::Uuid;

use super::{guid, le};
use crate::image::ParentRecord;
use crate::image::provisional::{after_close, is_provisional};

/// A differencing disk's reference to its parent.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct ParentLocator {
    entries: Vec<(String, String)>,
}

/// The path keys, in lookup order (MS-VHDX 2.6.2.6.3).
const PATHS: [&str; 3] = ["relative_path", "volume_path", "absolute_win32_path"];
/// The keys for the parent's data write GUID. The second is used during a merge.
const LINKAGES: [&str; 2] = ["parent_linkage", "parent_linkage2"];
/// Offset of the first entry.
const ENTRIES: usize = 20;
const ENTRY_LEN: usize = 12;

/// Why a parent locator cannot be read.
#[derive(Debug, thiserror::Error)]
pub(super) enum InvalidLocator {
    #[error("its type is {0}, only {supported} is supported", supported = guid::PARENT_LOCATOR_VHDX)]
    Type(uuid::Uuid),
    #[error("it claims {0} entries, but ends before the last of them")]
    Truncated(usize),
    #[error("an entry points outside it")]
    Outside,
}

impl ParentLocator {
    /// The locator for a new child of `parent`. It omits `absolute_win32_path`, which must begin with `\\?\`
    /// and a drive or share (MS-VHDX 2.6.2.6.3) and so cannot hold a Unix path.
    pub(super) fn new(parent: &ParentRecord) -> Self {
        let windows = |path: &str| path.replace('/', "\\");
        let relative = if parent.relative.starts_with("..") {
            windows(&parent.relative)
        } else {
            format!(".\\{}", windows(&parent.relative))
        };
        let entries = [("parent_linkage", format!("{{{}}}", parent.id)), ("relative_path", relative)];
        let locator =
            Self { entries: entries.into_iter().map(|(key, value)| (key.to_owned(), value)).collect() };
        // A library user may create the child before closing the parent.
        if is_provisional(parent.id) {
            locator.with_linkages(parent.id, after_close(parent.id))
        } else {
            locator
        }
    }

    /// Decodes a locator, or returns why it is invalid.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, InvalidLocator> {
        let kind = le::guid_at(bytes, 0);
        if kind != guid::PARENT_LOCATOR_VHDX {
            return Err(InvalidLocator::Type(kind));
        }
        let count = usize::from(le::u16_at(bytes, 18));
        let table = bytes.get(ENTRIES..).unwrap_or_default();
        if table.len() / ENTRY_LEN < count {
            return Err(InvalidLocator::Truncated(count));
        }
        let mut entries = Vec::new();
        for entry in table.as_chunks::<ENTRY_LEN>().0.iter().take(count) {
            let text = |offset: usize, length: usize| {
                let start = usize::try_from(le::u32_at(entry, offset)).ok()?;
                let end = start.checked_add(usize::from(le::u16_at(entry, length)))?;
                bytes.get(start..end).map(le::utf16)
            };
            let (Some(key), Some(value)) = (text(0, 8), text(4, 10)) else {
                return Err(InvalidLocator::Outside);
            };
            entries.push((key, value));
        }
        Ok(Self { entries })
    }

    /// Encodes the locator. Returns `None` if a value's length does not fit in 16 bits.
    pub(super) fn encode(&self) -> Option<Vec<u8>> {
        let mut bytes = vec![0; ENTRIES + ENTRY_LEN * self.entries.len()];
        le::put(&mut bytes, 0, &guid::PARENT_LOCATOR_VHDX.to_bytes_le());
        le::put(&mut bytes, 18, &u16::try_from(self.entries.len()).ok()?.to_le_bytes());
        for (n, (key, value)) in self.entries.iter().enumerate() {
            for (text, offset, length) in [(key, 0, 8), (value, 4, 10)] {
                let text: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
                let at = ENTRIES + ENTRY_LEN * n;
                let start = u32::try_from(bytes.len()).ok()?;
                le::put(&mut bytes, at + offset, &start.to_le_bytes());
                le::put(&mut bytes, at + length, &u16::try_from(text.len()).ok()?.to_le_bytes());
                bytes.extend(text);
            }
        }
        Some(bytes)
    }

    /// Returns a copy that accepts the parent GUIDs `now` and `next`.
    pub(super) fn with_linkages(&self, now: Uuid, next: Uuid) -> Self {
        let others = self.entries.iter().filter(|(key, _)| !LINKAGES.contains(&key.as_str())).cloned();
        let linkages =
            LINKAGES.iter().zip([now, next]).map(|(key, id)| ((*key).to_owned(), format!("{{{id}}}")));
        Self { entries: linkages.chain(others).collect() }
    }

    fn value(&self, name: &str) -> Option<&str> {
        self.entries.iter().find(|(key, _)| key == name).map(|(_, value)| value.as_str())
    }

    /// The data write GUIDs that the child accepts for its parent.
    pub(super) fn linkages(&self) -> Vec<Uuid> {
        LINKAGES.into_iter().filter_map(|key| Uuid::parse_str(self.value(key)?.trim()).ok()).collect()
    }

    /// The parent's paths, in lookup order.
    pub(super) fn paths(&self) -> Vec<String> {
        PATHS.into_iter().filter_map(|key| self.value(key)).map(str::to_owned).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn locator(pairs: &[(&str, &str)]) -> Vec<u8> {
        let mut bytes = guid::PARENT_LOCATOR_VHDX.to_bytes_le().to_vec();
        bytes.extend([0, 0]);
        bytes.extend(u16::try_from(pairs.len()).unwrap().to_le_bytes());
        let mut texts = Vec::new();
        for (key, value) in pairs {
            let [key, value] = [key, value].map(|t| t.encode_utf16().flat_map(u16::to_le_bytes).collect());
            let at = 20 + 12 * pairs.len() + texts.len();
            let (key, value): (Vec<u8>, Vec<u8>) = (key, value);
            bytes.extend(u32::try_from(at).unwrap().to_le_bytes());
            bytes.extend(u32::try_from(at + key.len()).unwrap().to_le_bytes());
            bytes.extend(u16::try_from(key.len()).unwrap().to_le_bytes());
            bytes.extend(u16::try_from(value.len()).unwrap().to_le_bytes());
            texts.extend(key);
            texts.extend(value);
        }
        bytes.extend(texts);
        bytes
    }

    #[test]
    fn keys_are_found_in_any_order() {
        let found = ParentLocator::decode(&locator(&[
            ("absolute_win32_path", "C:\\vm\\base.vhdx"),
            ("parent_linkage", "{2DC27766-F623-4200-9D64-115E9BFD4A08}"),
            ("relative_path", ".\\base.vhdx"),
        ]))
        .unwrap();
        assert_eq!(found.linkages(), [guid::REGION_BAT]);
        assert_eq!(found.paths(), [".\\base.vhdx", "C:\\vm\\base.vhdx"]);
    }

    #[test]
    fn locator_round_trips() {
        let record = |relative: &str| ParentRecord {
            id: guid::REGION_BAT,
            relative: relative.to_owned(),
            absolute: "/srv/gold/b\u{e4}se.vhdx".to_owned(),
            modified: 0,
        };
        for (relative, written) in [("gold/a.vhdx", ".\\gold\\a.vhdx"), ("../a.vhdx", "..\\a.vhdx")] {
            let locator = ParentLocator::new(&record(relative));
            let read = ParentLocator::decode(&locator.encode().unwrap()).unwrap();
            assert_eq!(read, locator);
            assert_eq!(read.linkages(), [guid::REGION_BAT]);
            assert_eq!(read.paths(), [written]);
        }
        let long = record(&"x".repeat(40_000));
        assert_eq!(ParentLocator::new(&long).encode(), None);
    }

    #[test]
    fn out_of_bounds_entries_are_refused() {
        let mut bytes = locator(&[("relative_path", "x")]);
        bytes.truncate(bytes.len() - 1);
        assert!(ParentLocator::decode(&bytes).unwrap_err().to_string().contains("outside"));
        bytes.truncate(25);
        assert!(ParentLocator::decode(&bytes).unwrap_err().to_string().contains("1 entries"));
        assert!(ParentLocator::decode(&[]).unwrap_err().to_string().contains("type"));
    }
}
