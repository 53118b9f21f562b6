//! Records a program's changes to a directory with strace, and enumerates the states that a power cut could
//! leave.
//!
//! [`CrashFile`](crate::crash_file::CrashFile) does this for one file in-process. This module covers whole
//! programs: several files, and directory entries, which are durable only after the directory is synced. Each
//! change that no completed sync covers may independently be present, missing, or torn at sector boundaries.

use std::collections::{BTreeMap, HashMap};
use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use lunkeep_common::compare::is_zero;
use lunkeep_target::image::{Access, BlockFile, Format, MemoryFile};

use crate::chain::Folder;
use crate::crash_file::{Change as FileChange, Kept, apply};
use crate::random::Random;
use crate::test_environment::TestEnvironment;
use crate::{crash, foreign, process, report};

/// System calls that change files or names, create descriptors, or sync.
const CALLS: &str = "?open,openat,?dup,?dup2,?dup3,fcntl,pwrite64,pwritev,?pwritev2,write,ftruncate,fallocate,fdatasync,fsync,\
                     ?link,linkat,?rename,?renameat,renameat2,?unlink,unlinkat";

/// Whether strace is installed and permitted; if not, the running test is reported as skipped.
#[must_use]
pub fn available() -> bool {
    if !foreign::available(&["strace"]) {
        return false;
    }
    let may =
        process::run(foreign::command("strace").args(["-o", "/dev/null", "true"]), Duration::from_secs(20));
    if !may.success() {
        report::skip("", "strace may not trace here");
    }
    may.success()
}

/// A directory of images, and its strace output file.
#[derive(Debug)]
pub struct Recording {
    folder: PathBuf,
    trace: PathBuf,
    /// The initial, durable content of the files.
    before: BTreeMap<String, MemoryFile>,
}

impl Recording {
    /// Takes the files in `folder` as the durable initial state. `trace` must be outside of it.
    ///
    /// # Panics
    /// If they cannot be read.
    #[must_use]
    pub fn of(folder: &Path, trace: &Path) -> Self {
        Self::new(folder, trace, true)
    }

    /// As [`Recording::of`], but treats the files as empty: for tests that only count operations.
    ///
    /// # Panics
    /// As [`Recording::of`].
    #[must_use]
    pub fn without_content(folder: &Path, trace: &Path) -> Self {
        Self::new(folder, trace, false)
    }

    fn new(folder: &Path, trace: &Path, content: bool) -> Self {
        let mut before = BTreeMap::new();
        for entry in std::fs::read_dir(folder).expect("a folder") {
            let path = entry.expect("an entry").path();
            if path.is_file() {
                let name = path.file_name().and_then(|name| name.to_str()).expect("a UTF-8 name").to_owned();
                let copy = MemoryFile::default();
                let bytes =
                    if content { std::fs::read(&path).expect("cannot read the file") } else { Vec::new() };
                for (at, page) in (0..).step_by(4096).zip(bytes.chunks(4096)) {
                    if !is_zero(page) {
                        copy.write_all_at(page, at).expect("memory");
                    }
                }
                copy.set_len(bytes.len() as u64).expect("memory");
                before.insert(name, copy);
            }
        }
        Self { folder: folder.to_owned(), trace: trace.to_owned(), before }
    }

    /// A command that runs `program` under strace. The program is the direct child, and strace a child of it.
    #[must_use]
    pub fn command(&self, program: &str) -> Command {
        let mut strace = foreign::command("strace");
        strace.args([
            "-D",
            "-f",
            "-v",
            "-xx",
            "-s",
            "67108864",
            "-e",
            &format!("trace={CALLS}"),
            "-e",
            "signal=none",
        ]);
        // strace does not see what goes through io_uring.
        strace.env("LUNKEEP_IO_ENGINE", "threads").arg("-o").arg(&self.trace).arg(program);
        strace
    }

    /// The current position in the trace, for [`Cut::moments`]. If the test has received a response, all
    /// system calls that the program made before sending it lie before this position.
    #[must_use]
    pub fn now(&self) -> usize {
        std::fs::metadata(&self.trace).map_or(0, |m| usize::try_from(m.len()).unwrap_or(usize::MAX))
    }

    /// Waits for the trace of process `id` to end, and parses it.
    ///
    /// # Panics
    /// On timeout, or if the trace is malformed.
    #[must_use]
    pub fn finish(self, id: u32) -> History {
        let until = std::time::Instant::now() + process::TIMEOUT;
        while !self.ended(id) {
            assert!(std::time::Instant::now() < until, "the trace of {id} does not end");
            std::thread::sleep(Duration::from_millis(5));
        }
        let text = std::fs::read_to_string(&self.trace).expect("a trace");
        History::parse(&self.folder, self.before, &text)
    }

    /// Whether the trace ends with the exit of process `id`, whose main thread exits last.
    fn ended(&self, id: u32) -> bool {
        let Ok(file) = std::fs::File::open(&self.trace) else { return false };
        let from = file.metadata().map_or(0, |m| m.len()).saturating_sub(4096);
        let mut tail = vec![0; 4096];
        let read = std::os::unix::fs::FileExt::read_at(&file, &mut tail, from).unwrap_or(0);
        let tail = String::from_utf8_lossy(&tail[..read]).into_owned();
        tail.lines().any(|line| {
            let mut words = line.split_whitespace();
            words.next() == Some(&id.to_string()) && words.eq(["+++", "exited", "with", "0", "+++"])
        })
    }
}

/// The file or directory that was synced, so that negative controls can ignore selected syncs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Synced<'a> {
    /// The directory entries.
    Folder,
    /// A file, by the name that it was first seen under.
    File(&'a str),
}

#[derive(Clone, Debug)]
enum Change {
    File(usize, FileChange),
    /// Sets a directory entry, removes one, or both.
    Names {
        set: Option<(String, usize)>,
        gone: Option<String>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Target {
    Folder,
    File(usize),
}

#[derive(Debug)]
enum Event {
    Change(Change),
    /// A completed sync. It applies only to events with an index below `covers`.
    Sync {
        of: Target,
        covers: usize,
    },
}

/// A program's changes to a directory.
#[derive(Debug)]
pub struct History {
    /// Each file with its original name, indexed by file number. Files created during the trace come last and
    /// start empty.
    files: Vec<(String, MemoryFile)>,
    names: BTreeMap<String, usize>,
    /// Events with the trace positions at which they completed.
    events: Vec<(usize, Event)>,
}

/// A possible state of the directory after a power cut.
#[derive(Debug)]
pub struct Cut {
    /// The files by name, as the next start finds them.
    pub names: BTreeMap<String, MemoryFile>,
    /// The trace positions at which the power may have failed.
    pub moments: Range<usize>,
    /// Which changes survived, for failure messages.
    pub story: String,
}

/// Parses a trace line by line.
struct TraceParser<'a> {
    folder: &'a Path,
    history: History,
    /// What each open descriptor refers to.
    open: HashMap<i64, Target>,
    /// The current directory entries as the traced program sees them: name to file number.
    now: BTreeMap<String, usize>,
    /// The append offset of each file written with write(2).
    ends: HashMap<usize, u64>,
}

impl History {
    fn parse(folder: &Path, before: BTreeMap<String, MemoryFile>, trace: &str) -> Self {
        let mut history = Self { files: Vec::new(), names: BTreeMap::new(), events: Vec::new() };
        for (name, file) in before {
            history.names.insert(name.clone(), history.files.len());
            history.files.push((name, file));
        }
        let now = history.names.clone();
        let mut follower = TraceParser { folder, history, open: HashMap::new(), now, ends: HashMap::new() };
        // strace splits a call over two lines if another thread's call comes in between. Keep the first
        // halves here, by thread.
        let mut begun: HashMap<&str, (String, usize)> = HashMap::new();
        let mut at = 0;
        for line in trace.split_inclusive('\n') {
            at += line.len();
            let Some((thread, call)) = line.trim_end().split_once(char::is_whitespace) else { continue };
            let (call, covers) = (call.trim_start(), follower.history.events.len());
            if let Some(first) = call.strip_suffix("<unfinished ...>") {
                begun.insert(thread, (first.trim_end().to_owned(), covers));
            } else if let Some((_, rest)) =
                call.strip_prefix("<... ").and_then(|call| call.split_once(" resumed>"))
            {
                if let Some((first, covers)) = begun.remove(thread) {
                    follower.call(&format!("{first}{rest}"), at, covers);
                }
            } else {
                follower.call(call, at, covers);
            }
        }
        follower.history
    }

    /// How many changes and syncs there are.
    #[must_use]
    pub fn len(&self) -> usize {
        self.events.len()
    }

    /// Bytes that were written.
    #[must_use]
    pub fn bytes_written(&self) -> usize {
        let written = |(_, event): &(usize, Event)| match event {
            Event::Change(Change::File(_, FileChange::Write { bytes, .. })) => bytes.len(),
            _ => 0,
        };
        self.events.iter().map(written).sum()
    }

    /// Whether nothing was changed.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.events.is_empty()
    }

    /// Calls `visit` with possible states after a power cut, and returns their number. For each event it
    /// samples at most `per_event` states, which differ in the unsynced changes that survive: all, none, all
    /// but one, only one, torn writes or a random subset. Only syncs for which `works` is true are effective.
    pub fn cuts<B>(
        &self,
        works: impl Fn(Synced<'_>) -> bool,
        per_event: usize,
        random: &mut Random,
        mut visit: impl FnMut(Cut) -> ControlFlow<B>,
    ) -> ControlFlow<B, usize> {
        let (mut files, mut names) =
            (self.files.iter().map(|(_, file)| file.clone()).collect::<Vec<_>>(), self.names.clone());
        // Changes that are not durable, with the number of their event.
        let mut pending: Vec<(usize, &Change)> = Vec::new();
        let mut count = 0;
        for (number, (at, event)) in self.events.iter().enumerate() {
            match event {
                Event::Change(change) => pending.push((number, change)),
                Event::Sync { of, covers } => {
                    let what = match of {
                        Target::Folder => Synced::Folder,
                        Target::File(file) => Synced::File(&self.files[*file].0),
                    };
                    if works(what) {
                        let (done, rest) = pending
                            .into_iter()
                            .partition(|(number, change)| number < covers && change.target() == *of);
                        pending = rest;
                        let done: Vec<(usize, &Change)> = done;
                        done.into_iter()
                            .for_each(|(_, change)| change.make(&Kept::Whole, &mut files, &mut names));
                    }
                }
            }
            let until = self.events.get(number + 1).map_or(usize::MAX, |(at, _)| *at);
            for kept in choices(&pending, per_event, random) {
                let (mut files, mut names) = (files.clone(), names.clone());
                for ((_, change), kept) in pending.iter().zip(&kept) {
                    change.make(kept, &mut files, &mut names);
                }
                let names = names.into_iter().map(|(name, file)| (name, files[file].clone())).collect();
                let described: Vec<String> = pending
                    .iter()
                    .zip(&kept)
                    .map(|((_, change), kept)| format!("{kept:?} of {}", self.describe(change)))
                    .collect();
                count += 1;
                let story = format!(
                    "after event {number} ({}), not durable: {described:?}",
                    self.describe_event(event)
                );
                visit(Cut { names, moments: *at..until, story })?;
            }
        }
        ControlFlow::Continue(count)
    }

    fn describe(&self, change: &Change) -> String {
        match change {
            Change::Names { set, gone } => {
                format!(
                    "names {:?} -{:?}",
                    set.as_ref().map(|(name, file)| (name, &self.files[*file].0)),
                    gone
                )
            }
            Change::File(file, FileChange::Write { offset, bytes }) => {
                format!("write {}+{} of {}", offset, bytes.len(), self.files[*file].0)
            }
            Change::File(file, change) => format!("{change:?} of {}", self.files[*file].0),
        }
    }

    fn describe_event(&self, event: &Event) -> String {
        match event {
            Event::Change(change) => self.describe(change),
            Event::Sync { of: Target::Folder, .. } => "sync of the folder".to_owned(),
            Event::Sync { of: Target::File(file), .. } => format!("sync of {}", self.files[*file].0),
        }
    }
}

impl Change {
    fn target(&self) -> Target {
        match self {
            Self::File(file, _) => Target::File(*file),
            Self::Names { .. } => Target::Folder,
        }
    }

    /// Applies the part of the change that survives the power cut. `files` are copy-on-write, so other
    /// simulated power cuts are unaffected.
    fn make(&self, kept: &Kept, files: &mut [MemoryFile], names: &mut BTreeMap<String, usize>) {
        match self {
            _ if *kept == Kept::Nothing => {}
            Self::File(file, change) => apply(&files[*file], change, kept),
            Self::Names { set, gone } => {
                if let Some(name) = gone {
                    names.remove(name);
                }
                if let Some((name, file)) = set {
                    names.insert(name.clone(), *file);
                }
            }
        }
    }
}

fn choices(pending: &[(usize, &Change)], most: usize, random: &mut Random) -> Vec<Vec<Kept>> {
    let len = pending.len();
    let mut all = vec![vec![Kept::Whole; len]];
    if len == 0 {
        return all;
    }
    all.push(vec![Kept::Nothing; len]);
    for one in 0..len {
        let mut kept = vec![Kept::Whole; len];
        kept[one] = Kept::Nothing;
        all.push(kept);
        let mut kept = vec![Kept::Nothing; len];
        kept[one] = Kept::Whole;
        all.push(kept);
        if matches!(pending[one].1, Change::File(_, FileChange::Write { .. } | FileChange::Zero(_))) {
            for torn in [1, 2, 0x5555_5555_5555_5555, u64::MAX << 1] {
                let mut kept = vec![Kept::Whole; len];
                kept[one] = Kept::Sectors(torn);
                all.push(kept);
            }
        }
    }
    for _ in 0..len.min(8) {
        let kept = |random: &mut Random| match random.below(4) {
            0 => Kept::Nothing,
            1 => Kept::Sectors(random.next_u64()),
            _ => Kept::Whole,
        };
        all.push((0..len).map(|_| kept(random)).collect());
    }
    // Drop random crash outcomes until the limit is met. Always keep the first two, in which all changes are
    // lost or all survive.
    while all.len() > most.max(2) {
        let victim = 2 + random.index(all.len() - 2);
        all.swap_remove(victim);
    }
    all
}

impl TraceParser<'_> {
    /// Processes one complete system call from strace, `name(arguments) = result`. `at` is the trace offset
    /// at which the call ended, and `covers` is the number of events recorded before it began.
    fn call(&mut self, call: &str, at: usize, covers: usize) {
        let Some((name, rest)) = call.split_once('(') else { return };
        let Some((arguments, result)) = rest.rsplit_once(" = ") else { return };
        let Some(result) = result.split_whitespace().next().and_then(|word| word.parse::<i64>().ok()) else {
            return;
        };
        if result < 0 {
            return;
        }
        let arguments = arguments.trim_end().strip_suffix(')').unwrap_or(arguments);
        let words: Vec<&str> = arguments.split(", ").collect();
        let number = |index: usize| words.get(index).and_then(|word| word.parse::<i64>().ok());
        let unsigned = |index: usize| number(index).and_then(|n| u64::try_from(n).ok()).unwrap_or(0);
        let strings = strings(arguments);
        let target = number(0).and_then(|fd| self.open.get(&fd).copied());
        let mut event = |event| self.history.events.push((at, event));
        match name {
            "open" | "openat" => self.opened(&strings, arguments, result, at),
            "dup" | "dup2" | "dup3" | "fcntl" if name != "fcntl" || arguments.contains("F_DUPFD") => {
                match target {
                    Some(target) => drop(self.open.insert(result, target)),
                    None => drop(self.open.remove(&result)),
                }
            }
            "pwrite64" | "pwritev" | "pwritev2" => {
                if let Some(Target::File(file)) = target {
                    // The offset follows the data and its length; pwritev2 has flags after it.
                    let last = words.len() - if name == "pwritev2" { 2 } else { 1 };
                    let mut bytes: Vec<u8> = strings.concat();
                    bytes.truncate(usize::try_from(result).unwrap_or(0));
                    assert_eq!(bytes.len() as i64, result, "strace left bytes out of {name}");
                    event(Event::Change(Change::File(
                        file,
                        FileChange::Write { offset: unsigned(last), bytes },
                    )));
                }
            }
            // The traced programs use write(2) only to append, to a log or a new file.
            "write" => {
                if let Some(Target::File(file)) = target {
                    let len = || self.history.files[file].1.len().expect("memory");
                    let offset = *self.ends.entry(file).or_insert_with(len);
                    let bytes = strings.concat();
                    assert_eq!(
                        bytes.len() as i64,
                        result,
                        "strace truncated the data of {name}, or the write was short"
                    );
                    self.ends.insert(file, offset + bytes.len() as u64);
                    let write = Change::File(file, FileChange::Write { offset, bytes });
                    self.history.events.push((at, Event::Change(write)));
                }
            }
            "ftruncate" => {
                if let Some(Target::File(file)) = target {
                    event(Event::Change(Change::File(file, FileChange::SetLen(unsigned(1)))));
                }
            }
            "fallocate" => {
                if let Some(Target::File(file)) = target
                    && (arguments.contains("PUNCH_HOLE") || arguments.contains("ZERO_RANGE"))
                {
                    let range = unsigned(2)..unsigned(2) + unsigned(3);
                    event(Event::Change(Change::File(file, FileChange::Zero(range))));
                }
            }
            "fdatasync" | "fsync" => {
                if let Some(of) = target {
                    event(Event::Sync { of, covers });
                }
            }
            "link" | "linkat" => {
                if let [Some(from), Some(to)] = [self.name(&strings, 0), self.name(&strings, 1)]
                    && let Some(file) = self.now.get(&from).copied()
                {
                    self.names(Some((to, file)), None, at);
                }
            }
            "rename" | "renameat" | "renameat2" => {
                if let [Some(from), Some(to)] = [self.name(&strings, 0), self.name(&strings, 1)]
                    && let Some(file) = self.now.get(&from).copied()
                    // Renaming over another link to the same file does nothing.
                    && self.now.get(&to) != Some(&file)
                {
                    self.names(Some((to, file)), Some(from), at);
                }
            }
            "unlink" | "unlinkat" => {
                if let Some(name) = self.name(&strings, 0) {
                    self.names(None, Some(name), at);
                }
            }
            _ => {}
        }
    }

    fn names(&mut self, set: Option<(String, usize)>, gone: Option<String>, at: usize) {
        if let Some(name) = &gone {
            self.now.remove(name);
        }
        if let Some((name, file)) = &set {
            self.now.insert(name.clone(), *file);
        }
        self.history.events.push((at, Event::Change(Change::Names { set, gone })));
    }

    /// The file name of the path `strings[index]`, if it is in the directory.
    fn name(&self, strings: &[Vec<u8>], index: usize) -> Option<String> {
        let path = PathBuf::from(String::from_utf8(strings.get(index)?.clone()).ok()?);
        (path.parent() == Some(self.folder)).then(|| path.file_name()?.to_str().map(str::to_owned)).flatten()
    }

    fn opened(&mut self, strings: &[Vec<u8>], arguments: &str, fd: i64, at: usize) {
        self.open.remove(&fd);
        let is_folder = strings
            .first()
            .and_then(|path| std::str::from_utf8(path).ok())
            .is_some_and(|path| Path::new(path) == self.folder);
        if is_folder {
            self.open.insert(fd, Target::Folder);
        } else if let Some(name) = self.name(strings, 0) {
            let file = match self.now.get(&name) {
                Some(file) => *file,
                None if arguments.contains("O_CREAT") => {
                    let file = self.history.files.len();
                    self.history.files.push((name.clone(), MemoryFile::default()));
                    self.names(Some((name, file)), None, at);
                    file
                }
                None => return,
            };
            self.open.insert(fd, Target::File(file));
        }
    }
}

/// The strings among the arguments of a call, in which each byte is written as `\x` and two digits.
fn strings(arguments: &str) -> Vec<Vec<u8>> {
    let quoted = arguments.split('"').skip(1).step_by(2);
    quoted
        .map(|text| {
            let digits = text.as_bytes().as_chunks::<4>().0.iter().filter_map(|byte| byte.get(2..));
            digits.filter_map(|two| u8::from_str_radix(std::str::from_utf8(two).ok()?, 16).ok()).collect()
        })
        .collect()
}

impl Cut {
    /// Checks the image `name` with its parents, and returns its content, which must be the same when opened
    /// read-only and writable.
    ///
    /// # Errors
    /// Fails if the image is missing or damaged, or the two opens differ.
    pub fn reads(&self, format: Format, name: &str) -> Result<Vec<u8>, String> {
        let folder = Folder::default();
        for (name, file) in &self.names {
            folder.put(name, std::sync::Arc::new(file.clone()));
        }
        let env = TestEnvironment::shared();
        let file = folder.file(name).ok_or_else(|| format!("there is no {name}"))?;
        let lineage = folder.lineage(name);
        let report =
            format.check_in(&file, false, &env, &lineage).map_err(|e| format!("check of {name}: {e}"))?;
        if !report.is_sound() {
            return Err(format!("check of {name}: {:?}", report.findings));
        }
        let read = |access| -> Result<Vec<u8>, String> {
            let disk = format
                .open_in(std::sync::Arc::clone(&file), access, &env, &lineage)
                .map_err(|e| format!("{name}, {access:?}: {e}"))?;
            let bytes = crash::content(&*disk)?;
            disk.close().map_err(|e| e.to_string())?;
            Ok(bytes)
        };
        let seen = read(Access::ReadOnly)?;
        if read(Access::ReadWrite)? != seen {
            return Err(format!("{name} reads as something else to a writer"));
        }
        Ok(seen)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hex(text: &str) -> String {
        text.bytes().map(|byte| format!("\\x{byte:02x}")).collect()
    }

    /// A new file is written, synced and renamed; thread 8 writes during the sync.
    fn history() -> History {
        let (old, new, folder) = (hex("/f/old"), hex("/f/new"), hex("/f"));
        let trace = format!(
            "7  openat(AT_FDCWD, \"{new}\", O_RDWR|O_CREAT|O_EXCL|O_CLOEXEC, 0666) = 5\n\
             7  pwritev(5, [{{iov_base=\"{}\", iov_len=1}}, {{iov_base=\"{}\", iov_len=1}}], 2, 512) = 2\n\
             7  fdatasync(5 <unfinished ...>\n\
             8  pwrite64(5, \"{}\", 1, 0) = 1\n\
             7  <... fdatasync resumed>)  = 0\n\
             7  rename(\"{new}\", \"{old}\") = 0\n\
             7  openat(AT_FDCWD, \"{folder}\", O_RDONLY|O_CLOEXEC) = 6\n\
             7  fsync(6) = 0\n\
             7  +++ exited with 0 +++\n",
            hex("a"),
            hex("b"),
            hex("c")
        );
        History::parse(Path::new("/f"), BTreeMap::from([("old".to_owned(), MemoryFile::with_len(1))]), &trace)
    }

    /// The possible states of the file "old" after a power cut: its length, and whether it contains the
    /// writes `ab` and `c`.
    fn seen(
        history: &History,
        works: impl Fn(Synced<'_>) -> bool,
    ) -> std::collections::BTreeSet<(u64, bool, bool)> {
        let mut seen = std::collections::BTreeSet::new();
        let flow: ControlFlow<(), usize> = history.cuts(works, 1000, &mut Random::new(1), |cut| {
            let file = &cut.names["old"];
            let mut bytes = vec![0; usize::try_from(file.len().unwrap()).unwrap()];
            file.read_exact_at(&mut bytes, 0).unwrap();
            seen.insert((
                bytes.len() as u64,
                bytes.get(512..514) == Some(b"ab"),
                bytes.first() == Some(&b'c'),
            ));
            ControlFlow::Continue(())
        });
        assert!(flow.is_continue());
        seen
    }

    #[test]
    fn sync_covers_only_earlier_writes() {
        let history = history();
        assert_eq!(history.len(), 6, "{history:?}");
        assert_eq!(
            seen(&history, |_| true),
            [(1, false, false), (514, true, false), (514, true, true)].into()
        );
    }

    #[test]
    fn unsynced_rename_can_lose_content() {
        let without = seen(&history(), |synced| synced != Synced::File("new"));
        assert!(without.contains(&(0, false, false)), "{without:?}");
    }
}
