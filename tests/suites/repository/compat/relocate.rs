//! Makes unpacked state look as if it had been written where it is, as after an upgrade in place.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::{MetadataExt, symlink};
use std::path::{Path, PathBuf};
use std::time::UNIX_EPOCH;

use lunkeep_tests::target::Folder;
use rustix::fs::XattrFlags;
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{fixture, tools};

const MARK: &str = "user.lunkeep.lun";
/// The list of the hashes that a fixture's file names were derived from.
const HASHES: &str = "hashes";
/// The names of a fixture's images, by the inode numbers that they had.
const INODES: &str = "inodes";

/// The first `bytes` of the SHA-256 of `text`, in hexadecimal.
pub(super) fn hash(text: &str, bytes: usize) -> String {
    Sha256::digest(text)[..bytes].iter().map(|byte| format!("{byte:02x}")).collect()
}

/// The file's birth time in nanoseconds, if its file system has one.
pub(super) fn born(path: &Path) -> Option<u128> {
    Some(path.metadata().unwrap().created().ok()?.duration_since(UNIX_EPOCH).unwrap().as_nanos())
}

/// Stores the `hashes` of a fixture that is being recorded, for [`relocate`].
pub(super) fn save_hashes(folder: &Folder, hashes: &[String]) {
    folder.write(HASHES, hashes.join("\n"));
}

/// Stores the inode numbers of the `images` of a fixture that is being recorded, for [`relocate`].
pub(super) fn save_inodes(folder: &Folder, images: &dyn Fn(&str) -> bool) {
    let entry = |path: PathBuf| {
        (path.metadata().unwrap().ino(), path.strip_prefix(folder.path()).unwrap().to_owned())
    };
    let inodes: BTreeMap<_, _> = tools::find(folder.path(), images).into_iter().map(entry).collect();
    folder.write(INODES, json!(inodes).to_string());
}

/// Replaces the recorded directory by `folder`, and the saved hashes by `hashes`, in file names, links,
/// records and marks. Every record of an image then describes the file `image`, if one is given, or else
/// the unpacked file that had its saved inode number.
pub(super) fn relocate(folder: &Folder, hashes: &[String], image: Option<&Path>) {
    let here = folder.path().canonicalize().unwrap();
    let saved = fs::read_to_string(folder.file(HASHES)).unwrap_or_default();
    assert_eq!(saved.lines().count(), hashes.len());
    let mut replacements: Vec<_> = saved.lines().map(str::to_owned).zip(hashes.iter().cloned()).collect();
    replacements.push((fixture::origin(folder), here.to_str().unwrap().into()));
    let inodes = fs::read(folder.file(INODES)).map(|text| serde_json::from_slice(&text).unwrap());
    let mut inodes: BTreeMap<u64, PathBuf> = inodes.unwrap_or_default();
    inodes.values_mut().for_each(|path| *path = here.join(&path));
    Relocation { replacements, image, inodes }.directory(&here);
}

struct Relocation<'a> {
    replacements: Vec<(String, String)>,
    image: Option<&'a Path>,
    inodes: BTreeMap<u64, PathBuf>,
}

impl Relocation<'_> {
    fn replace(&self, text: &str) -> String {
        self.replacements.iter().fold(text.to_owned(), |text, (old, new)| text.replace(old, new))
    }

    fn directory(&self, directory: &Path) {
        for entry in fs::read_dir(directory).unwrap().collect::<Result<Vec<_>, _>>().unwrap() {
            let path = directory.join(self.replace(entry.file_name().to_str().unwrap()));
            fs::rename(entry.path(), &path).unwrap();
            if let Ok(to) = path.read_link() {
                fs::remove_file(&path).unwrap();
                symlink(self.replace(to.to_str().unwrap()), &path).unwrap();
            } else if path.is_dir() {
                self.directory(&path);
            } else if path.extension().is_some_and(|extension| extension == "json") {
                self.record(&path);
            } else {
                self.mark(&path);
            }
        }
    }

    fn record(&self, path: &Path) {
        let stored = fs::read_to_string(path).unwrap();
        let Ok([header, mut body]) = <[Value; 2]>::try_from(tools::parse(&self.replace(&stored))) else {
            return;
        };
        let inode = body["inode"].as_u64().or(body["image"]["inode"].as_u64());
        let mut set = |pointer: &str, value: Value| body.pointer_mut(pointer).map(|field| *field = value);
        if let Some(image) = self.image.or_else(|| Some(self.inodes.get(&inode?)?)) {
            for parent in ["", "/image"] {
                set(&format!("{parent}/inode"), json!(image.metadata().unwrap().ino()));
                set(&format!("{parent}/born"), json!(born(image)));
            }
        }
        let device = path.metadata().unwrap().dev();
        let point = path.ancestors().take_while(|it| it.metadata().unwrap().dev() == device).last();
        set("/mount", json!({ "point": point, "id": rustix::fs::statvfs(path).unwrap().f_fsid }));
        if body != tools::parse(&stored)[1] {
            let body = format!("{body:#}\n");
            // A backup's manifest needs the header's fields in their order.
            let line = stored.lines().next().unwrap();
            let header = line.replace(header["sha256"].as_str().unwrap(), &hash(&body, 32));
            fs::write(path, format!("{header}\n{body}")).unwrap();
        }
    }

    /// The second field of a mark is the inode number with the birth time, and the last one the path.
    fn mark(&self, path: &Path) {
        for (name, value) in tools::attributes(path, MARK) {
            let value = self.replace(str::from_utf8(&value).unwrap());
            let mut fields: Vec<_> = value.splitn(3, ' ').collect();
            // A copy has the mark of its original.
            let inode = fields[1].split(':').next().unwrap().parse().unwrap();
            let marked = self.inodes.get(&inode).map_or(path, PathBuf::as_path);
            let file = format!("{}:{}", marked.metadata().unwrap().ino(), born(marked).unwrap_or(0));
            fields[1] = &file;
            rustix::fs::setxattr(path, name, fields.join(" ").as_bytes(), XattrFlags::REPLACE).unwrap();
        }
    }
}
