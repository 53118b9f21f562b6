//! Target names: the default one, and the warning about unusual ones.

use std::path::Path;

use lunkeep_common::limits::ISCSI_NAME_LEN_MAX;
use lunkeep_common::name::IscsiName;

/// Prefix of generated names.
const PREFIX: &str = "iqn.2026-11.org.lunkeep:";

/// Builds `iqn.2026-11.org.lunkeep:HOST:IMAGE` from the host name and the first LUN's image. Characters that
/// are invalid in an iSCSI name become `-`.
#[must_use]
pub fn proposal(host: &str, image: &Path) -> String {
    let host = clean(host.split('.').next().unwrap_or_default(), 63);
    let room = ISCSI_NAME_LEN_MAX - PREFIX.len() - host.len() - 1;
    let stem = image.file_stem().unwrap_or_default().to_string_lossy();
    format!("{PREFIX}{host}:{}", clean(&stem, room))
}

/// A warning if a target's name has no standard form.
pub fn note(name: &IscsiName) -> Option<String> {
    let error = name.as_str().parse::<IscsiName>().err()?;
    Some(format!("{error}. The target is served, but some initiators may refuse its name"))
}

/// A target's name as discovery reports it. A non-standard name keeps its original spelling, because an
/// initiator may compare it byte by byte.
pub fn shown(name: &IscsiName) -> &str {
    if name.is_standard() { name.as_str() } else { name.as_given() }
}

/// The host's name.
#[must_use]
pub fn of_host() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

/// Lowercases `text`, replaces each run of characters other than ASCII letters, digits and `.` with one `-`,
/// and truncates it to `room` bytes. The result is never empty.
fn clean(text: &str, room: usize) -> String {
    let mut clean = String::new();
    for c in text.chars().flat_map(char::to_lowercase) {
        if c.is_ascii_alphanumeric() || c == '.' {
            clean.push(c);
        } else if !clean.ends_with('-') {
            clean.push('-');
        }
        if clean.len() >= room {
            break;
        }
    }
    let clean = clean.trim_matches(['-', '.']);
    if clean.is_empty() { "x".into() } else { clean.to_owned() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generated_name_is_always_valid() {
        for (host, image, name) in [
            ("lab-1", "shared.vhdx", "iqn.2026-11.org.lunkeep:lab-1:shared"),
            ("LAB.example.org", "dir/My Disk_2.vhdx", "iqn.2026-11.org.lunkeep:lab:my-disk-2"),
            ("", "..", "iqn.2026-11.org.lunkeep:x:x"),
            ("_", "ÄÖ é.img", "iqn.2026-11.org.lunkeep:x:x"),
        ] {
            assert_eq!(proposal(host, Path::new(image)), name);
            assert!(name.parse::<IscsiName>().is_ok());
        }
        let long = proposal(&"h".repeat(300), Path::new(&"i".repeat(300)));
        assert_eq!(long.len(), ISCSI_NAME_LEN_MAX);
        assert!(long.parse::<IscsiName>().is_ok());
    }
}
