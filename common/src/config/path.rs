//! Detects paths that Linux would accept for a new file but that are almost certainly mistakes.

use std::path::Path;

/// Checks the path of a file that is about to be created, and returns an explanation if the path looks like a
/// mistake. `is_dir` tests whether an ancestor directory exists.
#[must_use]
pub fn mistake(path: &Path, is_dir: impl Fn(&Path) -> bool) -> Option<&'static str> {
    const OPTIONS: [&str; 7] = ["file", "path", "disk", "image", "size", "format", "from"];
    const PROTOCOLS: [&str; 9] = ["iscsi", "iser", "nbd", "rbd", "rdb", "file", "http", "https", "smb"];
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let parts = || path.iter().map(|part| part.to_string_lossy().to_ascii_lowercase());
    let starts = |part: &str, words: &[&str], separator: char| {
        part.split_once(separator).is_some_and(|(word, _)| words.contains(&word))
    };
    // Skip the components that exist as directories, since those are not mistakes even if they look odd.
    let existing = path.ancestors().find(|up| is_dir(up)).map_or(0, |up| up.iter().count());
    let missing = || parts().skip(existing);
    let is_drive =
        |part: String| matches!(part.as_bytes(), [b'a'..=b'z', b':'] | [b'a'..=b'z', b':', ..0x20, ..]);
    let in_dev =
        path.starts_with("/dev") && !["/dev/shm", "/dev/hugepages"].iter().any(|fs| path.starts_with(fs));
    Some(if name.contains('\\') || missing().any(is_drive) {
        "this is a Windows path; give the path on this machine, with /"
    } else if missing().any(|part| starts(&part, &OPTIONS, '=')) {
        "the path starts with an option name; write the path first and by itself"
    } else if missing().any(|part| starts(&part, &PROTOCOLS, ':')) {
        "this looks like a URL, not a file (an RBD image is rbd:POOL/IMAGE)"
    } else if missing().any(|part| part == "~" || part.starts_with(['$', '%'])) {
        "~ and variables are not expanded here; give the full path"
    } else if name.trim() != name || name.contains(char::is_control) {
        "the name has a control character, or a space at its start or end"
    } else if missing().any(|part| part.starts_with(['"', '\'', '\u{201c}', '\u{2018}'])) {
        "the quotes have become part of the path"
    } else if path.as_os_str().as_encoded_bytes().ends_with(b"/") {
        "the path ends with /, so it names a directory"
    } else if in_dev {
        "there is no such device"
    } else {
        return None;
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(path: &str) -> Option<&'static str> {
        mistake(Path::new(path), |directory| directory == Path::new("/srv/$x"))
    }

    #[test]
    fn likely_mistakes_in_file_paths_get_specific_messages() {
        for (path, cause) in [
            (r"C:\disks\a.vhdx", "Windows"),
            (r"/etc/\\nas\share\a.vhdx", "Windows"),
            ("C:/disks/a.vhdx", "Windows"),
            ("C:\temp\new.vhdx", "Windows"),
            ("file=a.vhdx", "option"),
            ("file=/srv/a.vhdx", "option"),
            ("rdb:image", "URL"),
            ("iscsi://host/name/0", "URL"),
            ("~/a.vhdx", "not expanded"),
            ("/srv/$x/${DISK}", "not expanded"),
            (" a.vhdx", "space"),
            ("disk\r", "control"),
            ("'disk'", "quotes"),
            ("disks/", "directory"),
            ("/dev/sdz", "device"),
            ("/dev/mapper/vg-lv", "device"),
        ] {
            assert!(check(path).is_some_and(|reason| reason.contains(cause)), "{path:?}: {:?}", check(path));
        }
    }

    proptest::proptest! {
        #![proptest_config(crate::config::seeded::config())]

        #[test]
        fn ordinary_file_paths_are_accepted(
            path in r"(/dev/shm/|/srv/\$x/|\./|/srv/a\\x2db/)?[a-z0-9é]{1,2}([ ,.:=_'(-][A-Z0-9]{1,8}){0,3}\.vhdx",
        ) {
            assert_eq!(check(&path), None, "{path}");
        }
    }
}
