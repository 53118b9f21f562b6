//! A year of nightly backups and pruning, in a lab whose disks come and go.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use lunkeep_tests::mount::Mount;

use super::*;

const RULES: &str = "--keep-daily 3 --keep-weekly 2 --keep-monthly 3 --keep-deleted 20";
const DISKS_MAX: usize = 4;
const MIB_MAX: usize = 3;
/// The rules keep at most eight whole backups. Without them, the directory would grow by 1 MiB each night.
const USAGE_MAX: u64 = 40 * MIB;

struct Year<'a> {
    folder: &'a Folder,
    target: Target,
    random: Random,
    /// The backup directory, relative to `folder`.
    dir: &'a str,
    disks: BTreeMap<u8, Model>,
    /// The snapshot of the first disk on which each of its clones is based.
    snapshots: BTreeMap<u8, String>,
    /// The disks at each backup that exists.
    saved: BTreeMap<u64, BTreeMap<u8, Model>>,
    last_number: u64,
    /// How long each command took when it was last left to finish.
    durations: BTreeMap<&'static str, Duration>,
    files: u32,
}

impl Year<'_> {
    fn new_file(&mut self) -> String {
        self.files += 1;
        self.folder.name(&format!("disk-{}.vhdx", self.files))
    }

    /// Adds, clones, grows, renames or deletes a disk, and writes to all.
    fn day(&mut self) {
        let lun = *self.disks.keys().nth(self.random.index(self.disks.len())).unwrap();
        let number = lun.to_string();
        let free = (0..).find(|free| !self.disks.contains_key(free)).unwrap();
        let has_room = self.disks.len() < DISKS_MAX;
        let file = self.new_file();
        let add = |options: &str| {
            let disk = format!("{file},{options}");
            PROGRAMS.ctl(&self.target, &["lun", "add", &disk, "--number", &free.to_string(), "--force"]);
        };
        match self.random.below(8) {
            0 if has_room => {
                add("size=1M");
                self.disks.insert(free, Model::new(free, 1));
            }
            1 if has_room => {
                add(&format!("from={}", self.folder.name("gold.vhdx")));
                let bytes = fs::read(self.folder.file("source.raw")).unwrap();
                self.disks.insert(free, Model { bytes, ..Model::new(free, 0) });
            }
            2 if self.disks[&lun].bytes.len() < MIB_MAX << 20 => {
                let bytes = &mut self.disks.get_mut(&lun).unwrap().bytes;
                bytes.resize(bytes.len() + (1 << 20), 0);
                PROGRAMS.ctl(&self.target, &["lun", "grow", &number, &bytes.len().to_string()]);
            }
            // The first disk is the parent of clones, which would keep it from being renamed.
            3 if lun != 0 => drop(PROGRAMS.ctl(&self.target, &["lun", "rename", &number, &file])),
            // A second clone would keep the snapshot of the first from being deleted.
            4 if has_room && self.snapshots.is_empty() => {
                PROGRAMS.ctl(
                    &self.target,
                    &["lun", "clone", "0", &file, "--number", &free.to_string(), "--force"],
                );
                self.disks.insert(free, Model { lun: free, ..self.disks[&0].clone() });
                self.snapshots.insert(free, format!("for-disk-{}", self.files));
            }
            5 | 6 if lun != 0 => {
                PROGRAMS.ctl(&self.target, &["lun", "delete", &number, "--force"]);
                self.disks.remove(&lun);
                if let Some(snapshot) = self.snapshots.remove(&lun) {
                    PROGRAMS.ctl(&self.target, &["snapshot", "delete", &snapshot]);
                }
            }
            _ => {}
        }
        for disk in self.disks.values_mut() {
            let at = 4 * self.random.index(((disk.bytes.len() >> 10) - 256) / 4);
            disk.write(&self.target, at, 256, self.random.next_u64().to_le_bytes()[0]);
            if self.random.one_in(4) {
                disk.unmap(&self.target, at, 64);
            }
        }
    }

    /// Runs `backup VERB DIR OPTIONS`, and sometimes kills it. It may fail only if the drive `is_full`.
    fn run(&mut self, verb: &'static str, options: &str, is_full: bool) -> bool {
        let line = format!("backup {verb} {} {options}", self.dir);
        if let Some(usual) = self.durations.get(verb).filter(|_| self.random.one_in(4)) {
            let mut command = Command::new(PROGRAMS.target);
            let mut running = Daemon::start(command.args(line.split(' ')).current_dir(self.folder.path()));
            std::thread::sleep(*usual * u32::try_from(self.random.below(100)).unwrap() / 100);
            running.kill();
            return false;
        }
        let began = Instant::now();
        let outcome = PROGRAMS.target_in(self.folder, &line);
        self.durations.insert(verb, began.elapsed());
        let lacks_room = outcome.stderr.contains("space") || outcome.stderr.contains("is full");
        assert!(outcome.success() || is_full && lacks_room, "{outcome}");
        outcome.success()
    }

    fn night(&mut self, day: u64, is_full: bool) {
        let dir = self.folder.file(self.dir);
        let options = format!("--socket {}", self.target.socket());
        self.run("create", &options, is_full);
        for number in numbers(self.folder, self.dir) {
            if !self.saved.contains_key(&number) {
                assert!(number > self.last_number, "backup {number} has had its number before");
                self.last_number = number;
                self.saved.insert(number, self.disks.clone());
                set_day(&dir, number, day);
            }
        }
        let is_pruned = self.run("prune", RULES, is_full);
        let kept = numbers(self.folder, self.dir);
        assert_eq!(kept.last(), Some(&self.last_number));
        self.saved.retain(|number, _| kept.contains(number));
        backup(self.folder, &format!("verify {}", self.dir));
        if is_pruned && !is_full {
            let listed = backup(self.folder, &format!("list {}", self.dir));
            // A layer stays while both a golden image and a later backup are based on it.
            assert!(listed["layers"].as_array().unwrap().len() <= 2 * kept.len(), "day {day}: {listed}");
            assert!(usage(&dir) < USAGE_MAX && kept.len() < 20, "day {day}: {listed}");
        }
        let number = kept[self.random.index(kept.len())];
        self.assert_restores(number);
    }

    fn assert_restores(&self, number: u64) {
        let copy = serve_copy(self.folder, &format!("{} --backup {number}", self.dir));
        let luns = copy.document()["targets"][0]["luns"].as_array().unwrap();
        assert!(!luns.is_empty());
        for lun in luns {
            let lun = u8::try_from(lun["number"].as_u64().unwrap()).unwrap();
            self.saved[&number][&lun].assert_served(&copy);
        }
        copy.stop();
    }
}

/// Backs up on every `stride`th day. With a `drive`, that is almost full on some nights.
fn simulate(folder: &Folder, stride: usize, drive: Option<&Mount>) {
    goldens::golden(folder, "gold.vhdx", 1);
    let mut year = Year {
        folder,
        target: serve(folder, &["disk-0.vhdx,size=1M"]),
        random: Random::new(random::seed("year_of_backups")),
        dir: if drive.is_some() { "tmpfs/dir" } else { "dir" },
        disks: BTreeMap::from([(0, Model::new(0, 1))]),
        snapshots: BTreeMap::new(),
        saved: BTreeMap::new(),
        last_number: 0,
        durations: BTreeMap::new(),
        files: 0,
    };
    for day in (0..365).step_by(stride) {
        year.day();
        let filler = drive.filter(|_| day > 0 && year.random.one_in(5)).map(|drive| drive.name("filler"));
        if let Some(filler) = &filler {
            fill_up_to(filler.as_ref(), MIB / 4 + year.random.below(3 * MIB));
        }
        year.night(day, filler.is_some());
        filler.into_iter().for_each(|filler| fs::remove_file(filler).unwrap());
    }
    year.saved.keys().for_each(|number| year.assert_restores(*number));
    year.target.stop();
}

#[test]
fn backups_on_some_nights_of_a_year_stay_bounded_and_exact() {
    simulate(&Folder::new(), 23, None);
}

fn simulate_on_a_small_drive(stride: usize) {
    let folder = Folder::new();
    if let Some(drive) = Mount::tmpfs(&folder, "64M") {
        simulate(&folder, stride, Some(&drive));
    }
}

#[test]
#[ignore = "system tier"] // It mounts a file system.
fn backups_on_a_drive_that_fills_up_stay_bounded_and_exact() {
    simulate_on_a_small_drive(13);
}

mod long {
    #[test]
    #[ignore = "long tier"] // It takes several minutes.
    fn backups_on_every_night_of_a_year_stay_bounded_and_exact() {
        super::simulate_on_a_small_drive(1);
    }
}
