//! Random sequences of online and offline commands, reloads, restarts and moves, with a session logged in.
//!
//! Commands may be refused. After each command, every image that it did not name must be unchanged, and every
//! LUN number that the session has seen must still refer to the same disk.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::sync::Arc;

use lunkeep_target::backend::file::{HostEnvironment, HostFile, ParentFolders};
use lunkeep_target::image::{Access, BlockFile, Environment, Format, chain};
use lunkeep_tests::random::{Random, seed};
use lunkeep_tests::report;

use super::*;

const IQN: &str = "iqn.2026-11.org.example:t";
/// The blocks that are written and compared.
const BLOCKS: u16 = 8;

/// The safety check that the negative control test overrides.
#[derive(Clone, Copy, PartialEq)]
enum Override {
    Nothing,
    Children,
    Numbers,
}

struct WatchedServer {
    target: Target,
    peer: Peer,
    /// The Device Identification VPD page that the session has seen for each LUN number.
    seen: BTreeMap<u8, Vec<u8>>,
    root: PathBuf,
}

impl WatchedServer {
    fn configure(root: &Path, images: &[String]) -> PathBuf {
        let luns: String = images.iter().map(|image| format!(", {{ path = '{image}' }}")).collect();
        let text = format!(
            "control = '../sock'\nparent_dirs = ['.']\n[[portal]]\nlisten = '127.0.0.1:0'\n[[target]]\n\
             name = '{IQN}'\nlun = [{{ path = 'first.raw', read_only = true }}{luns}]\n"
        );
        fs::write(root.join("lab.toml"), text).unwrap();
        root.join("lab.toml")
    }

    fn start(root: PathBuf, images: &[String]) -> Self {
        let target = Target::configured(PROGRAMS, &Self::configure(&root, images), &[]);
        Self { peer: Peer::login(target.portal(), IQN, 1), target, seen: BTreeMap::new(), root }
    }

    fn name_of(&self, path: &Path) -> String {
        path.strip_prefix(&self.root).unwrap().to_str().unwrap().to_owned()
    }

    /// The writable LUNs.
    fn served(&self) -> BTreeMap<u8, String> {
        let status = PROGRAMS.ctl(&self.target, &["status"]);
        let luns = status["targets"][0]["luns"].as_array().unwrap().iter().skip(1);
        let entry = |lun: &Value| {
            let number = lun["number"].as_u64().unwrap().try_into().unwrap();
            (number, self.name_of(lun["path"].as_str().unwrap().as_ref()))
        };
        luns.map(entry).collect()
    }

    /// The content and the parent of an image that is not served.
    fn read(&self, image: &str, format: Format) -> Option<(Vec<u8>, Option<String>)> {
        let file = HostFile::open(&self.root.join(image), Access::ReadOnly).ok()?;
        let lineage = ParentFolders::new(std::slice::from_ref(&self.root)).ok()?.lineage(&file).ok()?;
        let (file, environment): (Arc<dyn BlockFile>, Arc<dyn Environment>) =
            (Arc::new(file), Arc::new(HostEnvironment));
        let mut content = vec![0; usize::from(BLOCKS) * 512];
        format
            .open_in(file.clone(), Access::ReadOnly, &environment, &lineage)
            .ok()?
            .read_at(&mut content, 0)
            .ok()?;
        let parent =
            chain::ancestors(format, &file, &lineage).0.first().map(|it| self.name_of(it.label.as_ref()));
        Some((content, parent))
    }

    /// Reads every image that can be opened. Fails if a LUN number now refers to a different disk.
    fn contents(&mut self, format: Format) -> Result<BTreeMap<String, Vec<u8>>, String> {
        let mut contents = BTreeMap::new();
        for (number, image) in self.served() {
            assert!(self.peer.is_ready(number));
            let identity = self.peer.command_in(number, &[0x12, 1, 0x83, 0, 255, 0], 255).data;
            if *self.seen.entry(number).or_insert_with(|| identity.clone()) != identity {
                return Err(format!("LUN {number} is another disk"));
            }
            let read = self.peer.read_blocks(number, 0, BLOCKS, 512);
            if read.status != 0 {
                return Err(format!("{image} cannot be read: {read:?}"));
            }
            contents.insert(image, read.data);
        }
        for entry in
            [self.root.clone(), self.root.join("sub")].iter().flat_map(|folder| fs::read_dir(folder).unwrap())
        {
            let image = self.name_of(&entry.unwrap().path());
            if Format::of_extension(image.as_ref()) == Some(format) && !contents.contains_key(&image) {
                contents.extend(self.read(&image, format).map(|(content, _)| (image, content)));
            }
        }
        Ok(contents)
    }
}

/// Runs a random sequence of commands. Returns how many succeeded, or describes the first violated invariant.
fn explore(seed: u64, format: Format, steps: u32, overridden: Override) -> Result<u32, String> {
    let (folder, mut random) = (Folder::new(), Random::new(seed));
    let root = folder.path().canonicalize().unwrap().join("lab");
    fs::create_dir_all(root.join("sub")).unwrap();
    fs::write(root.join("first.raw"), [0; 512]).unwrap();
    let images = ["a", "b"].map(|name| format!("{name}.{format}"));
    for image in &images {
        PROGRAMS
            .target(["image", "create", "--size", "4M", root.join(image).to_str().unwrap()])
            .expect_success();
    }
    let flag = |guard, flag| if overridden == guard { flag } else { "" };
    let (children, force) =
        (flag(Override::Children, "--break-children"), flag(Override::Numbers, "--force"));
    let (mut server, mut history, mut done) = (WatchedServer::start(root, &images), Vec::new(), 0);
    let mut before = server.contents(format)?;
    for step in 0..steps {
        let served = server.served();
        let mut pick = || before.keys().nth(random.index(before.len())).unwrap().clone();
        let (image, other) = (pick(), pick());
        let (number, own) = served.iter().nth(random.index(served.len().max(1))).unwrap_or((&99, &image));
        let new = format!("{}n{step}.{format}", ["", "sub/"][random.index(2)]);
        let snapshot = format!("s{}", random.below(3));
        let parent = || server.read(&image, format).and_then(|(_, parent)| parent);
        let (line, named): (String, Vec<String>) = match random.below(26) {
            0..3 if !served.is_empty() => {
                let block = u32::try_from(random.below(BLOCKS.into())).unwrap();
                assert_eq!(
                    server.peer.write_blocks(*number, block, &step.to_le_bytes().repeat(128), 512).status,
                    0
                );
                (format!("# write to {own}"), vec![own.clone()])
            }
            0..5 => (format!("lun add @{image}"), vec![]),
            5 => (format!("lun add @{image} --number {} {force}", 1 + random.below(3)), vec![]),
            6..8 => (format!("lun remove {number}"), vec![]),
            8 => (format!("lun clone @{image} @{new}"), vec![]),
            9 => (format!("lun reset {number} --force"), vec![own.clone()]),
            10 => (format!("lun grow {number} +1M"), vec![]),
            11 => (format!("snapshot create {snapshot}"), vec![]),
            12 => {
                (format!("snapshot revert {snapshot} --partial --force"), served.values().cloned().collect())
            }
            13 => {
                let file =
                    |image: &String| image.replace(&format!(".{format}"), &format!(".{snapshot}.{format}"));
                (format!("snapshot delete {snapshot}"), served.values().map(file).collect())
            }
            14 => (format!("image create --parent @{image} @{new}"), vec![]),
            15 => (format!("image resize --size +1M @{image} {children}"), vec![]),
            16 => (format!("image reset @{image} {children}"), vec![image.clone()]),
            17 => {
                let replace = ["", "--replace"][random.index(2)];
                (format!("image merge {replace} @{image} {children}"), parent().into_iter().collect())
            }
            18 => (format!("image convert --force @{other} @{image} {children}"), vec![image.clone()]),
            19 => (format!("image snapshot @{image} {children}"), vec![]),
            20 => {
                let (unchecked, named) =
                    if random.one_in(2) { ("--unsafe", vec![image.clone()]) } else { ("", vec![]) };
                (format!("image rebase {unchecked} --parent @{other} @{image} {children}"), named)
            }
            21 => (format!("image compact @{image}"), vec![]),
            22 => (format!("lun detach {number}"), vec![]),
            23 => (format!("lun clone {number} @{new}"), vec![]),
            24 => {
                WatchedServer::configure(
                    &server.root,
                    &served.values().filter(|it| *it != own).cloned().collect::<Vec<_>>(),
                );
                (format!("reload {force}"), vec![])
            }
            _ => {
                let moved = server.root.with_file_name(format!("lab{step}"));
                server.peer.logout();
                server.target.stop();
                fs::rename(&server.root, &moved).unwrap();
                server = WatchedServer::start(moved, &served.into_values().collect::<Vec<_>>());
                ("# move and restart".into(), vec![])
            }
        };
        let root = server.root.to_str().unwrap();
        let words: Vec<_> =
            line.split_whitespace().map(|word| word.replace('@', &format!("{root}/"))).collect();
        let words: Vec<_> = words.iter().map(String::as_str).collect();
        let outcome = match words[0] {
            "#" => None,
            "image" => Some(PROGRAMS.target([&words[..], &["--parent-dir", root]].concat())),
            _ => Some(PROGRAMS.try_ctl(&server.target, &words)),
        };
        let error = outcome.filter(|outcome| !outcome.success()).map(|outcome| outcome.stderr);
        let (is_done, error) = (error.is_none(), error.unwrap_or_default());
        history.extend(is_done.then(|| line.clone()));
        done += u32::from(is_done);
        let failed = |what: String| {
            format!("seed {seed}, {format}: {what} after `{line}`\n{error}{}", history.join("\n"))
        };
        let after = server.contents(format).map_err(failed)?;
        let mut kept = before.iter().filter(|(image, _)| !(is_done && named.contains(image)));
        if let Some((image, _)) = kept.find(|(image, content)| after.get(*image) != Some(content)) {
            return Err(failed(format!("{image} has changed")));
        }
        before = after;
    }
    Ok(done)
}

#[test]
#[ignore = "system tier"] // Too slow for the default tier; CI runs it.
fn random_commands_leave_unrelated_images_unchanged() {
    let first = seed("administration");
    let (rounds, commands, successes) = if report::long_tier() { (40, 100, 20) } else { (2, 40, 8) };
    for round in 0..rounds {
        let format = if round % 2 == 0 { Format::Vhdx } else { Format::Vhd };
        let done = explore(first.wrapping_add(round), format, commands, Override::Nothing);
        assert!(
            done.unwrap_or_else(|violation| panic!("{violation}")) > successes,
            "too few commands succeed"
        );
    }
}

mod long {
    use super::*;

    #[test]
    #[ignore = "long tier"]
    fn negative_control_overriding_safety_checks_causes_damage() {
        for (overridden, damage) in
            [(Override::Children, "has changed"), (Override::Numbers, "is another disk")]
        {
            let violation = (0..10).find_map(|seed| explore(seed, Format::Vhd, 100, overridden).err());
            assert!(violation.as_ref().is_some_and(|text| text.contains(damage)), "{violation:?}");
        }
    }
}
