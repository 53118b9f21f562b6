//! Reads tgt's `targets.conf` as `tgt-admin --execute` applies it to an empty `tgtd`.

mod direct;
pub(crate) mod parameters;
mod stores;
mod syntax;
pub mod table;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::net::IpAddr;
use std::path::Path;

use ipnet::IpNet;

use self::stores::Stores;
use self::syntax::{Block, Setting};
use self::table::Kind;
use super::error::ImportError;
use super::setup::{Account, Chap, ImageKey, Initiator, Others, Setup, Target};
use super::{Report, Selection, text_of};
use crate::settings::lun::LunSettings;

/// The error message for a line that `tgt-admin` ignores. The import refuses such a line, because the user
/// may believe that it has an effect.
const IGNORED: &str = "is not known here, and tgt-admin ignores it; correct or remove it";

/// Shell metacharacters. They matter because `tgt-admin` passes names and secrets to a shell unquoted.
const SHELL_CHARACTERS: [char; 11] = ['$', '`', '\\', '"', '\'', '&', ';', '|', '<', '>', '('];

pub(super) fn read(path: &Path, text: &str, selection: &Selection, report: &mut Report) -> Option<Setup> {
    let root = syntax::parse(path, text).map_err(|(place, reason)| report.problem(place, reason)).ok()?;
    let mut reader = Reader { accounts: BTreeMap::new(), report };
    let mut setup =
        Setup { portals: selection.listen.iter().map(|address| (*address, 1)).collect(), ..Setup::default() };
    reader.globals(&root);
    setup.discovery = reader.chap(&root, "incomingdiscoveryuser", "outgoingdiscoveryuser");
    let default_driver = single(&root, "default-driver", reader.report);
    let (mut tid, mut tids, mut ceph) = (0u32, BTreeSet::new(), None);
    for ((kind, name), block) in &root.blocks {
        if kind != "target" {
            reader.report.problem(&block.place, format_args!("<{kind}> {IGNORED}"));
            continue;
        }
        // Read unselected targets too, since they still use up a target ID and define CHAP accounts.
        let before = (reader.report.problems.len(), reader.report.notes.len());
        tid = reader.controller_tid(block).unwrap_or(tid.saturating_add(1));
        if !tids.insert(tid) {
            reader.report.problem(&block.place, format_args!("another target has the id {tid} too"));
        }
        let mut target = reader.target(name, block, default_driver);
        if selection.has(name) {
            // targets.conf has no portals, and `portal=` may have been all that kept other hosts out.
            let is_open = target.others == Others::Allow && target.chap.users.is_empty();
            if is_open && selection.listen.is_empty() && !selection.allow_anyone {
                reader.report.problem(
                    &block.place,
                    "this target admits anyone who reaches tgtd. Give the addresses of its `portal=` with --listen, or \
                     --allow-anyone to serve all addresses",
                );
            }
            target.luns = Stores { tid, target: block, ceph: &mut ceph, report: reader.report }.luns();
            setup.targets.push(target);
        } else {
            reader.report.problems.truncate(before.0);
            reader.report.notes.truncate(before.1);
        }
    }
    setup.ceph = ceph.unwrap_or_default();
    join_shared_stores(&mut setup, report);
    report.note(
        path.display(),
        "identifiers depend on the target ids, which are those of a newly started tgt. If `tgtadm --op show --mode target` \
         lists others, set `controller_tid` and import again",
    );
    if selection.listen.is_empty() {
        report.note(path.display(), "it names no portals, so port 3260 of all addresses is used. If tgtd has `portal=`, give --listen");
    }
    Some(setup)
}

/// Gives the LUNs that write to one store the identity of the first, which makes them `same_as` it.
fn join_shared_stores(setup: &mut Setup, report: &mut Report) {
    let mut firsts = BTreeMap::new();
    for target in &mut setup.targets {
        for (number, lun) in target.luns.iter_mut().filter(|(_, lun)| !lun.read_only) {
            let place = format!("LUN {}/{number}", target.name);
            let (first_place, first) =
                firsts.entry(ImageKey::of(&lun.path)).or_insert_with(|| (place.clone(), lun.clone()));
            let LunSettings { path, serial, identity, allow_in_use, .. } = first.clone();
            if (LunSettings { path, serial, identity, allow_in_use, ..lun.clone() }) != *first {
                continue;
            }
            if lun.identity.naa != first.identity.naa {
                report.note(
                    place,
                    format_args!("it is one disk with {first_place}, whose WWID hosts will see"),
                );
            }
            lun.clone_from(first);
        }
    }
}

/// Whether the `targets.conf` at `path` gives the backing store `store` the directive `allow-in-use yes`.
pub(crate) fn allows_in_use(path: &Path, store: &str) -> bool {
    let root = text_of(path).ok().and_then(|text| syntax::parse(path, &text).ok()).unwrap_or_default();
    root.blocks.values().any(|target| stores::allows_in_use(target, store))
}

/// Looks up the option `key`, and reports a problem if it is repeated or has no value.
fn single<'a>(block: &'a Block, key: &str, report: &mut Report) -> Option<&'a Setting> {
    let mut lines = block.options.iter().filter(|line| line.key == key);
    let first = lines.next()?;
    lines.for_each(|line| {
        report.problem(&line.place, format_args!("`{key}` is already set at {}", first.place))
    });
    if first.value.is_empty() {
        report.problem(&first.place, format_args!("`{key}` has no value"));
        return None;
    }
    Some(first)
}

/// Reports the note or the refusal of an option.
fn take(report: &mut Report, place: impl Display, taken: parameters::Taken) {
    match taken {
        Ok(note) => note.into_iter().for_each(|note| report.note(&place, note)),
        Err(refusal) => report.problem(place, refusal),
    }
}

/// Reports a line that `tgt-admin` ignores. It is harmless if it could only have tuned a LUN.
fn ignore(report: &mut Report, setting: &Setting) {
    let Setting { place, key, .. } = setting;
    if table::rows(Kind::Lun, key).next().is_some() {
        report.note(place, table::ignored(key, "tgt-admin takes it only in `params`"));
    } else {
        refuse_unknown(report, setting);
    }
}

fn refuse_unknown(report: &mut Report, Setting { place, key, value }: &Setting) {
    // A word alone may be a secret that an editor has wrapped onto its own line.
    let subject = if value.is_empty() { "the word on this line".into() } else { format!("`{key}`") };
    report.problem(place, format_args!("{subject} {IGNORED}"));
}

/// Parses a positive number, refusing a sign or leading zero: tgtadm reads `010` as octal, and `tgt-admin`
/// compares numbers as text.
fn positive(text: &str) -> Option<u32> {
    text.parse().ok().filter(|_| !text.starts_with(['0', '+']))
}

struct Reader<'a> {
    /// The CHAP accounts by user name, since tgt keeps only one secret per name.
    accounts: BTreeMap<String, Account>,
    report: &'a mut Report,
}

impl Reader<'_> {
    fn globals(&mut self, root: &Block) {
        for setting @ Setting { place, key, value } in &root.options {
            match key.as_str() {
                "incomingdiscoveryuser" | "outgoingdiscoveryuser" => drop(single(root, key, self.report)),
                "default-driver" | "ignore-errors" | "control-port" => {}
                _ if key.starts_with("iSNS") => {
                    take(self.report, place, table::check(Kind::System, key, value))
                }
                _ => refuse_unknown(self.report, setting),
            }
        }
    }

    fn controller_tid(&mut self, block: &Block) -> Option<u32> {
        let line = single(block, "controller_tid", self.report)?;
        let tid =
            positive(&line.value).ok_or("`controller_tid` must be a number from 1, without leading zeros");
        self.report.keep(&line.place, tid)
    }

    /// Converts a `<target>` block, except for its LUNs.
    fn target(&mut self, name: &str, block: &Block, default_driver: Option<&Setting>) -> Target {
        let mut target = Target { name: name.into(), ..Target::default() };
        if name.is_empty() || name.contains(SHELL_CHARACTERS) || name.contains(char::is_whitespace) {
            self.report
                .problem(&block.place, format_args!("tgt-admin cannot create a target named {name:?}"));
        }
        let driver = single(block, "driver", self.report).or(default_driver);
        if let Some(driver) = driver {
            take(self.report, &driver.place, table::check(Kind::Option, "lld", &driver.value));
        }
        // Iterate in reverse, so that the first value of a repeated login key takes precedence.
        for line @ Setting { place, key, value } in block.options.iter().rev() {
            match key.as_str() {
                "state" if value == "ready" => {}
                "state" => self.report.problem(place, "a target that is not ready cannot be imported"),
                "OnePortPerName" => {
                    self.report.problem(place, "remove it, and set one_port_per_name in the result")
                }
                _ if table::rows(Kind::Target, key).any(|entry| entry.names.contains(&&**key)) => {
                    take(self.report, place, parameters::login_key(&mut target.login, key, value));
                }
                "backing-store" | "direct-store" | "controller_tid" | "driver" | "incominguser"
                | "outgoinguser" | "initiator-address" | "initiator-name" => {}
                _ if stores::is_option(key) => {}
                _ => ignore(self.report, line),
            }
        }
        target.chap = self.chap(block, "incominguser", "outgoinguser");
        self.access(block, &mut target);
        target
    }

    /// Converts the access rules. tgt admits a login if either its address or its initiator name is listed.
    fn access(&mut self, block: &Block, target: &mut Target) {
        let addresses = || block.all("initiator-address");
        let networks = addresses().filter(|line| line.value != "ALL");
        let from: BTreeSet<_> =
            networks.filter_map(|line| self.report.keep(&line.place, network(&line.value))).collect();
        if addresses().next().is_none() || addresses().any(|line| line.value == "ALL") {
            target.others = Others::Allow;
            if let Some(line) = block.all("initiator-name").next() {
                let text = "`initiator-name` restricts nothing while all addresses are allowed, as in tgt; everyone is admitted";
                self.report.note(&line.place, text);
            }
            return;
        }
        let mut names = BTreeSet::new();
        for line in block.all("initiator-name") {
            if line.value.is_empty()
                || line.value.contains(char::is_whitespace)
                || line.value.contains(SHELL_CHARACTERS)
            {
                self.report.problem(&line.place, "`initiator-name` takes one name, without quotes");
            }
            if names.insert(line.value.to_lowercase()) {
                target.initiators.push(Initiator { name: Some(line.value.clone()), ..Initiator::default() });
            }
        }
        target.initiators.push(Initiator { from: from.into_iter().collect(), ..Initiator::default() });
    }

    fn chap(&mut self, block: &Block, incoming: &str, outgoing: &str) -> Chap {
        let users: BTreeSet<_> = block.all(incoming).filter_map(|line| self.account(line)).collect();
        let line = block.all(outgoing).next();
        let mutual = line.and_then(|line| self.account(line));
        if let Some(line) = line.filter(|_| block.all(incoming).next().is_none()) {
            self.report.note(
                &line.place,
                format_args!("`{outgoing}` has no effect without `{incoming}`, and is left out"),
            );
        }
        Chap { mutual: mutual.filter(|_| !users.is_empty()), users: users.into_iter().collect() }
    }

    fn account(&mut self, line: &Setting) -> Option<Account> {
        let words: Vec<_> = line.value.split(' ').map(shell_word).collect();
        let account = match words[..] {
            [_, Some("PLEASE_CORRECT_THE_PASSWORD")] => {
                Err("this is the placeholder of `tgt-admin --dump`; write the real secret".into())
            }
            [Some(user), Some(secret)] => Account::new(user, secret).map_err(|error| error.to_string()),
            [_, _] => Err(
                "the shell of tgt-admin changes this name or secret; write the plain text in single quotes"
                    .into(),
            ),
            _ => {
                Err(format!("`{}` takes a name and a secret, with exactly one space between them", line.key))
            }
        };
        let account = self.report.keep(&line.place, account)?;
        let first = self.accounts.entry(account.user.clone()).or_insert_with(|| account.clone());
        if *first != account {
            let text = format!(
                "{:?} already has another secret, which tgt keeps and so does the import",
                account.user
            );
            self.report.note(&line.place, text);
        }
        Some(first.clone())
    }
}

/// The value of `word` after shell parsing, or `None` if that cannot be determined.
fn shell_word(word: &str) -> Option<&str> {
    let within = |quote| word.strip_prefix(quote)?.strip_suffix(quote);
    let text = match (within('\''), within('"')) {
        (Some(text), _) => Some(text).filter(|text| !text.contains('\'')),
        (_, Some(text)) => Some(text).filter(|text| !text.contains(['$', '`', '\\', '"'])),
        _ => Some(word).filter(|word| !word.contains(SHELL_CHARACTERS) && !word.contains(')')),
    };
    text.filter(|text| !text.is_empty())
}

/// Converts an `initiator-address` value to an address or network. Fails for values that tgt accepts but
/// never matches with an initiator.
fn network(text: &str) -> Result<String, ImportError> {
    let plain = text.replace(['[', ']'], "");
    let unmatched = |advice: &dyn Display| {
        Err(ImportError::Unmatched { address: text.into(), advice: advice.to_string() })
    };
    if let Ok(address) = plain.parse::<IpAddr>() {
        let canonical = address.to_canonical();
        return if canonical == address { Ok(address.to_string()) } else { unmatched(&canonical) };
    }
    match plain.parse::<IpNet>() {
        Err(_) => unmatched(&"one numeric address or network on each line"),
        Ok(net) if net.prefix_len() == net.max_prefix_len() => unmatched(&net.addr()),
        Ok(IpNet::V4(net)) if net.prefix_len() == 0 => unmatched(&"ALL"),
        Ok(IpNet::V4(net)) if net != net.trunc() => unmatched(&net.trunc()),
        Ok(net) => Ok(net.trunc().to_string()),
    }
}
