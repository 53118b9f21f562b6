//! Random sequences of access commands, LUN changes, edits of the file, reloads and kills.
//!
//! After each step, sessions and new logins must get exactly what `access show` says, and no right that they did
//! not have before, unless the step asked for it. A failure prints the steps, and the seed that repeats them.

mod hosts;
mod rules;

use lunkeep_tests::random::{self, Random};
use lunkeep_tests::report;

use self::hosts::Hosts;
use self::rules::{ACCOUNTS, DISKS, Entry, Luns, NUMBERS, Right, Rights, Rules, Selector, pick, rights};
use super::*;

/// A sequence spends much of its time waiting for sessions that do not log out.
const THREADS: u64 = 4;

#[test]
fn initiators_get_what_is_shown_and_no_more_than_was_asked() {
    let (sequences, steps) = if report::long_tier() { (120, 60) } else { (2, 25) };
    let first = random::seed("access-model");
    let run = |number| {
        let mut lab = Lab::new(first.wrapping_add(number));
        (0..steps).for_each(|_| lab.step());
    };
    std::thread::scope(|scope| {
        for thread in 0..THREADS {
            scope.spawn(move || (0..sequences).filter(|number| number % THREADS == thread).for_each(run));
        }
    });
}

struct Lab {
    target: Option<Target>,
    folder: Folder,
    random: Random,
    hosts: Hosts,
    shown: Rules,
    luns: Luns,
    /// What logins could do after the last step.
    rights: Rights,
    /// The most that the file may grant.
    saved: Rights,
    /// The most that the temporary changes may add to it; `None` if there are none.
    temporary: Option<Rights>,
    /// The file was edited, and is not loaded yet.
    is_edited: bool,
    log: Vec<String>,
}

impl Drop for Lab {
    fn drop(&mut self) {
        if std::thread::panicking() {
            let file = std::fs::read_to_string(self.folder.file("lab.toml")).unwrap_or_default();
            report::table("access-model", &format!("{}\n\n{:#?}\n\n{file}", self.log.join("\n"), self.shown));
        }
    }
}

impl Lab {
    fn new(seed: u64) -> Self {
        let folder = Folder::new();
        (0..DISKS).for_each(|disk| drop(folder.write(&format!("{disk}.raw"), [disk; 4096])));
        ACCOUNTS.into_iter().for_each(|account| drop(folder.write(account.file, account.secret())));
        let mut lab = Self {
            target: None,
            folder,
            random: Random::new(seed),
            hosts: Hosts::default(),
            shown: Rules::default(),
            luns: Luns::from([(0, 0), (1, 1)]),
            rights: Rights::new(),
            saved: Rights::new(),
            temporary: None,
            is_edited: false,
            log: vec![format!("LUNKEEP_SEED={seed}")],
        };
        lab.edit();
        lab.restart();
        lab
    }

    fn step(&mut self) {
        self.hosts.begin_write(self.random.index(1000));
        match self.random.below(20) {
            0..5 => self.allow(),
            5..8 => self.revoke(),
            8 => self.set_others(),
            9 => self.set_sources(),
            10 | 11 => self.change_chap(),
            12 | 13 => self.add_lun(),
            14 | 15 => self.remove_lun(),
            16 | 17 => {
                self.edit();
                match self.random.below(4) {
                    0 => self.observe(&Rights::new()),
                    1 => self.restart(),
                    _ => self.reload(),
                }
            }
            18 => self.reload(),
            _ => self.restart(),
        }
    }

    fn is_clean(&self) -> bool {
        self.temporary.is_none() && !self.is_edited
    }

    /// Runs `ctl` in the folder, and returns whether it succeeded.
    fn ctl(&mut self, line: &str) -> bool {
        let socket = self.target.as_ref().unwrap().socket();
        let line = line.split_whitespace().collect::<Vec<_>>().join(" ");
        let outcome = PROGRAMS.target_in(&self.folder, &format!("ctl --socket {socket} {line}"));
        let is_done = outcome.success();
        self.log.push(format!(
            "ctl {line}  # {}",
            if is_done { String::new() } else { outcome.expect_failure() }
        ));
        is_done
    }

    /// Checks the server after a step that may add the rights `asked`.
    fn observe(&mut self, asked: &Rights) {
        let target = self.target.as_ref().unwrap();
        self.shown = Rules::shown(&PROGRAMS.ctl(target, &["access", "show"]));
        let lun = |lun: &Value| {
            let disk = Path::new(lun["path"].as_str()?).file_stem()?.to_str()?.parse().ok()?;
            Some((u8::try_from(lun["number"].as_u64()?).ok()?, disk))
        };
        let status = PROGRAMS.ctl(target, &["status"]);
        self.luns =
            status["targets"][0]["luns"].as_array().unwrap().iter().map(|own| lun(own).unwrap()).collect();
        let found = self.hosts.check(target, &self.shown, &self.luns);
        let gained = found.iter().find(|right| !self.rights.contains(right) && !asked.contains(right));
        assert_eq!(gained, None, "nobody asked for this");
        self.rights = found;
    }

    /// Runs a command that may add the rights `asked`, and returns whether it succeeded.
    fn change(&mut self, line: &str, asked: &Rights) -> bool {
        let is_temporary = self.random.one_in(6);
        let (was_clean, before) = (self.is_clean(), self.rights.clone());
        let is_done = self.ctl(&format!("{} {line}", if is_temporary { "--temporary" } else { "" }));
        self.observe(&if is_done { asked.clone() } else { Rights::new() });
        match (is_done, is_temporary) {
            (true, true) => self.temporary.get_or_insert_default().extend(asked),
            (true, false) if was_clean => self.saved.clone_from(&self.rights),
            (true, false) => self.saved.extend(asked),
            (false, _) if was_clean => assert_eq!(self.rights, before, "a refused command has no effect"),
            // A restriction takes effect even if it cannot be saved.
            (false, _) => self.temporary.get_or_insert_default().extend(asked),
        }
        is_done
    }

    fn change_access(&mut self, line: &str, asked: &Rights) -> bool {
        self.change(&format!("access {line} --within 0"), asked)
    }

    fn allow(&mut self) {
        let old =
            pick(&mut self.random, self.shown.entries.keys().copied()).filter(|_| self.random.one_in(2));
        let selector = old.unwrap_or_else(|| Selector::random(&mut self.random));
        let entry = Entry::random(&mut self.random, &self.luns);
        let view = entry.view(&self.luns);
        let asked = rights(|right| {
            let is_future = entry.luns.is_none() && view.values().all(|(disk, _)| *disk != right.disk);
            selector.matches(right.host)
                && entry.chap.iter().all(|own| Some(*own) == right.account)
                && (rules::permits(&view, right) || is_future && !(right.writes && entry.read_only))
        });
        let force = if self.random.one_in(3) { "" } else { "--force" };
        let (was_clean, was_open) = (self.is_clean(), self.shown.others.as_deref() != Some("this-host"));
        let is_done =
            self.change_access(&format!("allow {} {} {force}", selector.flags(), entry.flags()), &asked);
        assert!(is_done || force.is_empty() || !was_clean);
        if is_done {
            assert_eq!(self.shown.entries[&selector].view(&self.luns), view);
            assert!(
                was_open || self.shown.others.as_deref() == Some("deny"),
                "the first entry closes the target"
            );
        }
    }

    fn revoke(&mut self) {
        let Some(selector) = pick(&mut self.random, self.shown.entries.keys().copied()) else {
            return self.allow();
        };
        if self.random.one_in(5) {
            let asked = rights(|right| selector.matches(right.host));
            self.change_access(&format!("revoke {} --force", selector.flags()), &asked);
            return;
        }
        let (before, was_clean) = (self.shown.clone(), self.is_clean());
        let is_done = self.change_access(&format!("revoke {}", selector.flags()), &Rights::new());
        assert!(is_done || !was_clean);
        let is_revoked = |right: &&Right| before.entry_of(right.host).is_some_and(|(own, _)| own == selector);
        assert_eq!(self.rights.iter().find(is_revoked), None, "a revocation holds even if it is not saved");
    }

    fn set_others(&mut self) {
        let others = pick(&mut self.random, ["allow", "read-only", "deny"]).unwrap();
        let asked = rights(|right| others == "allow" || others == "read-only" && !right.writes);
        if self.change_access(&format!("others {others} --force"), &asked) {
            assert_eq!(self.shown.others.as_deref(), Some(others));
        }
    }

    fn set_sources(&mut self) {
        let network = self.random.one_in(2).then(|| rules::network(&mut self.random));
        let asked = rights(|right| rules::is_in(network, right.host));
        if self.change_access(&format!("from {} --force", network.unwrap_or("--any")), &asked) {
            assert_eq!(self.shown.from, network);
        }
    }

    fn change_chap(&mut self) {
        if let Some(old) = pick(&mut self.random, self.shown.chap.clone()).filter(|_| self.random.one_in(2)) {
            let is_forced = self.random.one_in(2);
            let force = if is_forced { "--force" } else { "" };
            self.change_access(&format!("remove-chap {} {force}", old.user), &rights(|_| is_forced));
            return;
        }
        let new = pick(&mut self.random, ACCOUNTS).unwrap();
        let asked = rights(|right| right.account == Some(new));
        if self.change_access(&format!("set-chap {} --secret-file {}", new.user, new.file), &asked) {
            let is_stale = |right: &&Right| {
                right.account.is_some_and(|own| own.user == new.user && own != new)
                    && self.shown.entry_of(right.host).is_none_or(|(_, entry)| entry.chap.is_empty())
            };
            assert_eq!(self.rights.iter().find(is_stale), None, "the old secret admits nobody");
        }
    }

    fn free_place(&mut self) -> Option<(u8, u8)> {
        let number = pick(&mut self.random, (0..NUMBERS).filter(|number| !self.luns.contains_key(number)));
        number
            .zip(pick(&mut self.random, (0..DISKS).filter(|disk| self.luns.values().all(|own| own != disk))))
    }

    fn add_lun(&mut self) {
        match self.free_place() {
            Some((number, _)) => self.add_lun_at(number),
            None => self.remove_lun(),
        }
    }

    fn add_lun_at(&mut self, number: u8) {
        let (_, disk) = self.free_place().unwrap();
        // Only those get the disk who get all LUNs. The file's entries may differ from those in force.
        let is_masked = |host| self.shown.entry_of(host).is_some_and(|(_, entry)| entry.luns.is_some());
        let masked = rights(|right| right.disk == disk && is_masked(right.host));
        self.change(
            &format!("lun add {disk}.raw --number {number} --force"),
            &rights(|right| right.disk == disk),
        );
        assert_eq!(self.rights.intersection(&masked).next(), None, "the LUN has inherited a grant");
    }

    fn remove_lun(&mut self) {
        let Some((number, disk)) = pick(&mut self.random, self.luns.clone()).filter(|_| self.luns.len() > 1)
        else {
            return self.add_lun();
        };
        let (before, was_clean) = (self.rights.clone(), self.is_clean());
        if !self.change(&format!("lun remove {number} --force"), &Rights::new()) {
            return assert!(!was_clean);
        }
        assert_eq!(self.rights, &before - &rights(|right| right.disk == disk));
        if self.random.one_in(2) {
            self.add_lun_at(number);
        } else if self.random.one_in(2) {
            self.change(
                &format!("lun add {disk}.raw --number {number} --force"),
                &rights(|right| right.disk == disk),
            );
            assert!(self.rights.is_subset(&before), "removing and adding a LUN has widened access");
        }
    }

    /// Replaces the file.
    fn edit(&mut self) {
        let mut luns = self.luns.clone();
        if self.random.one_in(2) {
            luns.extend(self.free_place());
        }
        if luns.len() > 1 && self.random.one_in(2) {
            luns.remove(&pick(&mut self.random, self.luns.keys().copied()).unwrap());
        }
        let rules = Rules::random(&mut self.random, &luns);
        let lun = |(number, disk)| format!("{{ number = {number}, path = '{disk}.raw' }}, ");
        let list: String = luns.iter().map(lun).collect();
        let text = format!("[[target]]\nname = '{IQN}'\nlun = [{list}]\n{}", rules.toml());
        self.folder.write("lab.toml", format!("state = 'state'\n[[portal]]\nlisten = '127.0.0.1:0'\n{text}"));
        self.log.push(format!("cat > lab.toml <<END\n{text}END"));
        (self.saved, self.is_edited) = (rules.rights(&luns), true);
    }

    fn reload(&mut self) {
        let (before, was_edited) = (self.rights.clone(), self.is_edited);
        let force = if self.random.one_in(4) { "" } else { "--force" };
        let is_done = self.ctl(&format!("reload {force}"));
        assert!(is_done || was_edited);
        let asked = &self.saved | &self.temporary.clone().unwrap_or_default();
        self.observe(&if is_done { asked.clone() } else { Rights::new() });
        if !is_done || !was_edited {
            return assert_eq!(self.rights, before, "the reload should change nothing");
        }
        assert_eq!(self.rights.difference(&asked).next(), None, "the edit has taken this away");
        self.is_edited = false;
        // A reload keeps the target closed if the edit has deleted its last entry.
        if PROGRAMS.ctl(self.target.as_ref().unwrap(), &["status"])["temporary"] != json!([]) {
            self.temporary.get_or_insert_default();
        }
    }

    /// Kills the server, and starts it again.
    fn restart(&mut self) {
        self.log.push("kill -9; serve lab.toml".into());
        let before = self.is_clean().then(|| (self.shown.clone(), self.rights.clone()));
        self.target.take().into_iter().for_each(Target::kill);
        self.target = Some(Target::configured(PROGRAMS, &self.folder.file("lab.toml"), &[]));
        (self.hosts, self.rights) = Default::default();
        self.observe(&self.saved.clone());
        if let Some((shown, rights)) = before {
            assert_eq!((&self.shown, &self.rights), (&shown, &rights), "every change was saved");
        }
        (self.saved, self.temporary, self.is_edited) = (self.rights.clone(), None, false);
    }
}
