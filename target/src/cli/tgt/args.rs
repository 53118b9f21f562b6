//! The command line of `tgtadm`.

use std::collections::BTreeMap;

use clap::{Arg, ArgAction, ArgMatches};

use super::error::{Error, Result};
use crate::import::tgt::parameters::pairs;
use crate::import::tgt::table::{self, Kind, leading_number};

/// Letter, name, value and help of each option.
#[rustfmt::skip]
const OPTIONS: &[(char, &str, Option<&str>, &str)] = &[
    ('C', "control-port", Some("N"), "The tgtd to talk to [default: 0]"),
    ('L', "lld", Some("DRIVER"), "iscsi"),
    ('m', "mode", Some("MODE"), "target, logicalunit, account, connection, portal, lld or system"),
    ('o', "op", Some("OP"), "new, delete, bind, unbind, show or update"),
    ('t', "tid", Some("N"), "Target id"),
    ('T', "targetname", Some("NAME"), "Target name"),
    ('F', "force", None, "Delete a target that has sessions; reuse a known LUN number; eject a locked medium; drop the data of a deleted file"),
    ('I', "initiator-address", Some("ADDR"), "Address or network that may log in, or ALL"),
    ('Q', "initiator-name", Some("NAME"), "Initiator that may log in from any address"),
    ('n', "name", Some("KEY"), "Parameter of a target or the system"),
    ('v', "value", Some("VALUE"), "Its new value"),
    ('l', "lun", Some("N"), "LUN number, from 1"),
    ('b', "backing-store", Some("PATH"), "File or block device, served as raw"),
    ('y', "blocksize", Some("BYTES"), "512 or 4096"),
    ('E', "bstype", Some("TYPE"), "rdwr or aio"),
    ('f', "bsoflags", Some("FLAGS"), "sync, direct or sync:direct"),
    ('Y', "device-type", Some("TYPE"), "disk or cd"),
    ('P', "params", Some("KEY=VALUE,..."), "Parameters of a LUN, or portal=ADDR:PORT"),
    ('u', "user", Some("NAME"), "CHAP name"),
    ('p', "password", Some("SECRET"), "CHAP secret"),
    ('O', "outgoing", None, "The account is the target's own, for mutual CHAP"),
    ('s', "sid", Some("N"), "Session id"),
    ('c', "cid", Some("N"), "Connection id"),
    ('d', "debug", None, "Print the daemon's socket"),
    ('S', "bsopts", Some("OPTIONS"), "allow-in-use: serve a device that is mounted or held"),
    ('B', "bus", Some("BUS"), "Not supported"),
    ('H', "host", Some("N"), "Not supported"),
];

/// The options that every operation takes.
const COMMON: &str = "CLmod";

/// For the operations whose options tgt does not check.
const ANY: &str = "tTFIQnvlbyEfYPupOscS";

pub(super) fn command() -> clap::Command {
    let argument =
        |&(letter, name, value, help): &(char, &'static str, Option<&'static str>, &'static str)| {
            let argument = Arg::new(name).short(letter).long(name).help(help);
            match value {
                Some(value) => argument.value_name(value).allow_hyphen_values(true),
                None => argument.action(ArgAction::SetTrue),
            }
        };
    // As with getopt_long(3), names may be shortened and the last of a repeated option counts.
    clap::Command::new("tgtadm")
        .about("Configure a running `lunkeep-target tgtd` with the commands of tgt's tgtadm")
        .version(lunkeep_console::LONG_VERSION)
        .infer_long_args(true)
        .args_override_self(true)
        .args(OPTIONS.iter().map(argument))
        .after_help("See docs/operating/from-tgt.md. Exit codes: 0 success, 22 refused, 107 no daemon.")
}

/// What `tgtadm` is asked to do.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Request {
    ShowSystem,
    ShowDrivers,
    ShowPortals,
    /// Adds or deletes the portals in `params`.
    ChangePortals {
        params: String,
        add: bool,
    },
    StartDriver,
    ShowTargets,
    ShowAccounts,
    UpdateSystem {
        key: String,
        value: String,
    },
    Shutdown,
    NewAccount {
        user: String,
        secret: String,
    },
    DeleteAccount {
        user: String,
    },
    /// Binds or unbinds a CHAP account for target `tid`, or for discovery if `tid` is `None`.
    BindAccount {
        tid: Option<u32>,
        user: String,
        outgoing: bool,
        bind: bool,
    },
    Target(u32, TargetOp),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum TargetOp {
    New { name: String },
    Delete { force: bool },
    Show,
    Update { key: String, value: String },
    Bind { address: Option<String>, name: Option<String>, bind: bool },
    NewLun(u64, Backing),
    UpdateLun(u64, Update),
    DeleteLun { number: u64, force: bool },
    ShowConnections,
    CloseConnection { session: u64, connection: u64 },
}

/// The options of a new LUN, as they were given.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Backing {
    /// `None` for an empty drive.
    pub(super) path: Option<String>,
    pub(super) options: Option<String>,
    pub(super) block_size: Option<String>,
    pub(super) kind: Option<String>,
    pub(super) flags: Option<String>,
    pub(super) device_type: Option<String>,
    pub(super) read_only: bool,
    /// Reuse the LUN number even if a logged-in initiator has seen a different disk at that number.
    pub(super) force: bool,
}

/// The options that change a LUN.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Update {
    pub(super) params: String,
    /// Take the LUN offline even if an initiator prevents the removal of its medium.
    pub(super) force: bool,
}

/// The options that were given, by letter.
pub(super) struct Options(BTreeMap<char, String>);

impl Options {
    pub(super) fn parse<T: Clone + Into<std::ffi::OsString>>(arguments: &[T]) -> Result<Self, clap::Error> {
        let mut matches: ArgMatches =
            command().no_binary_name(true).try_get_matches_from(arguments.iter().cloned())?;
        let given = OPTIONS.iter().filter_map(|(letter, name, value, _)| match value {
            Some(_) => Some((*letter, matches.remove_one(name)?)),
            None => matches.get_flag(name).then(|| (*letter, String::new())),
        });
        Ok(Self(given.collect()))
    }

    pub(super) fn control_port(&self) -> Result<u16> {
        Ok(self.number('C')?.unwrap_or(0))
    }

    pub(super) fn has(&self, letter: char) -> bool {
        self.0.contains_key(&letter)
    }

    /// The backing store of a new LUN.
    pub(super) fn new_store(&self) -> Option<String> {
        let Ok(Request::Target(_, TargetOp::NewLun(_, backing))) = self.request() else { return None };
        backing.path
    }

    fn text(&self, letter: char) -> Option<String> {
        self.0.get(&letter).cloned()
    }

    fn needed(&self, letter: char, complaint: &str) -> Result<String> {
        self.text(letter).ok_or_else(|| Error::Usage(complaint.into()))
    }

    fn number<T: TryFrom<u64>>(&self, letter: char) -> Result<Option<T>> {
        let invalid = |text| Error::Usage(format!("-{letter} argument value '{text}' invalid"));
        self.0.get(&letter).map(|text| leading_number(text).ok_or_else(|| invalid(text))).transpose()
    }

    fn tid(&self) -> Result<u32> {
        match self.number::<i32>('t')? {
            Some(0) => Err(Error::Usage("'tid' cannot be 0".into())),
            Some(tid) => Ok(tid.unsigned_abs()),
            None => Err(Error::Usage("'tid' option is necessary".into())),
        }
    }

    fn lun(&self) -> Result<u64> {
        self.number('l')?.ok_or_else(|| Error::Usage("'lun' option is necessary".into()))
    }

    fn key_value(&self) -> Result<(String, String)> {
        let complaint = "update operation requires 'name' and 'value' options";
        Ok((self.needed('n', complaint)?, self.needed('v', complaint)?))
    }

    fn mode(&self) -> Result<&'static str> {
        Ok(match &*self.needed('m', "specify the mode")? {
            "system" | "sys" => "system",
            "target" | "tgt" => "target",
            "logicalunit" | "lu" => "logicalunit",
            "portal" | "pt" => "portal",
            "session" | "sess" => "session",
            "connection" | "conn" => "connection",
            "account" => "account",
            "lld" => "lld",
            other => return Err(Error::Unknown("mode", other.into())),
        })
    }

    /// The operation and all options, as the table of options names them.
    fn listed(&self) -> Vec<(Kind, String, String)> {
        let (mode, text) = (self.mode().unwrap_or_default(), |letter| self.text(letter).unwrap_or_default());
        let mut all = vec![(Kind::Operation, mode.into(), text('o'))];
        for (letter, name, ..) in OPTIONS.iter().filter(|(letter, ..)| self.has(*letter)) {
            let value = text(*letter);
            let values = value.split(|c| c == ':' && *letter == 'f');
            let is_listed = !"mo".contains(*letter) && (*letter != 'L' || !value.is_empty());
            all.extend(
                values.filter(|_| is_listed).map(|value| (Kind::Option, (*name).into(), value.into())),
            );
        }
        match mode {
            "logicalunit" => {
                all.extend(pairs(&text('P')).map(|(key, value)| (Kind::Lun, key.into(), value.into())))
            }
            "target" if self.has('n') => all.push((Kind::Target, text('n'), text('v'))),
            "system" if self.has('n') => all.push((Kind::System, text('n'), text('v'))),
            _ => {}
        }
        all
    }

    /// Checks the operation and options against the table, and returns the notes on hints. Parameters are
    /// checked when they are applied.
    pub(super) fn notes(&self) -> Result<Vec<String>> {
        let own =
            self.listed().into_iter().filter(|(kind, ..)| matches!(kind, Kind::Operation | Kind::Option));
        let notes = own.filter_map(|(kind, name, value)| table::check(kind, &name, &value).transpose());
        Ok(notes.collect::<Result<_, _>>()?)
    }

    pub(super) fn request(&self) -> Result<Request> {
        let op = self.needed('o', "specify the operation type")?;
        if !["new", "delete", "bind", "unbind", "show", "update", "stat", "start", "stop"].contains(&&*op) {
            return Err(Error::Unknown("operation", op));
        }
        let mode = self.mode()?;
        if self.text('L').is_some_and(|it| !it.is_empty() && table::find(Kind::Option, "lld", &it).is_none())
        {
            return Err(Error::Missing("driver"));
        }
        if table::find(Kind::Operation, mode, &op).is_none() {
            return Err(Error::Usage(format!("operation {op} not supported in {mode} mode")));
        }
        self.notes()?;
        let (request, taken) = self.operation(mode, &op)?;
        match self.0.keys().find(|letter| !taken.contains(**letter) && !COMMON.contains(**letter)) {
            Some(letter) => {
                Err(Error::Usage(format!("{mode} mode: option '-{letter}' is not allowed/supported")))
            }
            None => Ok(request),
        }
    }

    /// Builds the request for `--mode` and `--op`. Also returns the short options that the request accepts.
    fn operation(&self, mode: &str, op: &str) -> Result<(Request, &'static str)> {
        let bind = op == "bind";
        let user = || self.needed('u', "'user' option is necessary");
        Ok(match (mode, op) {
            ("system", "show") => (Request::ShowSystem, ANY),
            ("system", "delete") => (Request::Shutdown, ANY),
            ("system", "update") => {
                let (key, value) = self.key_value()?;
                (Request::UpdateSystem { key, value }, "nv")
            }
            ("lld", "show") => (Request::ShowDrivers, ""),
            ("lld", "start") => (Request::StartDriver, ""),
            ("portal", "show") => (Request::ShowPortals, ""),
            ("portal", "new" | "delete") => {
                let params = self.needed('P', "you must specify --param portal=<portal>")?;
                (Request::ChangePortals { params, add: op == "new" }, "P")
            }
            ("account", "show") => (Request::ShowAccounts, ""),
            ("account", "new") => {
                let complaint = "'user' and 'password' options are required";
                let (user, secret) = (self.needed('u', complaint)?, self.needed('p', complaint)?);
                (Request::NewAccount { user, secret }, "upf")
            }
            ("account", "delete") => (Request::DeleteAccount { user: user()? }, "u"),
            ("account", "bind" | "unbind") => {
                let (tid, outgoing) = (self.number('t')?, self.has('O'));
                (Request::BindAccount { tid, user: user()?, outgoing, bind }, "tuO")
            }
            ("target", "show") if !self.has('t') => (Request::ShowTargets, ""),
            ("target", "new" | "delete" | "show" | "update" | "bind" | "unbind")
            | ("logicalunit", "new" | "delete" | "update")
            | ("connection", "show" | "delete") => {
                let tid = self.tid()?;
                let (operation, taken) = self.target_operation(mode, op)?;
                (Request::Target(tid, operation), taken)
            }
            _ => return Err(Error::Usage(format!("operation {op} not supported in {mode} mode"))),
        })
    }

    fn target_operation(&self, mode: &str, op: &str) -> Result<(TargetOp, &'static str)> {
        Ok(match (mode, op) {
            ("target", "new") => {
                let name = self.needed('T', "creating new target requires a name, use --targetname")?;
                (TargetOp::New { name }, "tT")
            }
            ("target", "delete") => (TargetOp::Delete { force: self.has('F') }, "tF"),
            ("target", "show") => (TargetOp::Show, "t"),
            ("target", "update") => {
                let (key, value) = self.key_value()?;
                (TargetOp::Update { key, value }, "tnv")
            }
            ("target", _) if !self.has('I') && !self.has('Q') => {
                return Err(Error::Usage(format!(
                    "{op} operation requires initiator-address, initiator-name"
                )));
            }
            ("target", _) => {
                (TargetOp::Bind { address: self.text('I'), name: self.text('Q'), bind: op == "bind" }, "tIQ")
            }
            ("logicalunit", "new") => (TargetOp::NewLun(self.lun()?, self.backing()?), "tlbyEfYPFS"),
            ("logicalunit", "update") => {
                let update = Update { params: self.text('P').unwrap_or_default(), force: self.has('F') };
                (TargetOp::UpdateLun(self.lun()?, update), "tlPF")
            }
            ("logicalunit", _) => (TargetOp::DeleteLun { number: self.lun()?, force: self.has('F') }, "tlF"),
            (_, "show") => (TargetOp::ShowConnections, ANY),
            _ => {
                let (session, connection) = (self.number('s')?.unwrap_or(0), self.number('c')?.unwrap_or(0));
                (TargetOp::CloseConnection { session, connection }, ANY)
            }
        })
    }

    fn backing(&self) -> Result<Backing> {
        if self.text('P').is_some_and(|params| params != "readonly=1") {
            return Err(Error::unsupported(
                "a new LUN takes only readonly=1; set other parameters with --op update",
            ));
        }
        let (block_size, kind, flags) = (self.text('y'), self.text('E'), self.text('f'));
        Ok(Backing {
            path: self.text('b'),
            options: self.text('S'),
            block_size,
            kind,
            flags,
            device_type: self.text('Y'),
            read_only: self.has('P'),
            force: self.has('F'),
        })
    }
}

/// The options of a `tgtadm` command line, as the table of options names them.
#[must_use]
pub fn options_of(arguments: &[&str]) -> Vec<(Kind, String, String)> {
    Options::parse(arguments).map(|options| options.listed()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn request(line: &str) -> Result<Request> {
        Options::parse(&Vec::from_iter(line.split(' '))).unwrap().request()
    }

    #[test]
    fn option_parsing_follows_getopt_conventions() {
        let update = TargetOp::Update { key: "state".into(), value: "ready".into() };
        let line = "--op update --mo=tgt --tid=0x10 --name=iqn.a -n state -vready";
        assert_eq!(request(line), Ok(Request::Target(16, update)));
        let account = Request::NewAccount { user: "u".into(), secret: "--op".into() };
        assert_eq!(request("-m account -o new -u u --password --op"), Ok(account));
        let params = TargetOp::UpdateLun(8, Update { params: "readonly=1".into(), force: false });
        assert_eq!(request("-m lu -o update -t 1 -l 010 --param readonly=1"), Ok(Request::Target(1, params)));
    }

    #[test]
    fn numbers_end_where_strtoul_stops() {
        for (text, tid) in [("1:", 1), ("+7", 7), ("\t12,", 12), ("0x1f:", 31), ("2147483647", 0x7fff_ffff)] {
            assert_eq!(
                request(&format!("-m tgt -o show -t {text}")),
                Ok(Request::Target(tid, TargetOp::Show))
            );
        }
        for text in [":1", "-1", "18446744073709551616", "08"] {
            assert!(request(&format!("-m tgt -o show -t {text}")).is_err(), "{text}");
        }
    }

    #[test]
    fn unsupported_options_and_values_are_refused() {
        for (line, reason) in [
            ("-m target -o bind -t 1 --host 1", "--initiator-address"),
            ("-m lu -o new -t 1 -l 1 -b a --params removable=1", "only readonly=1"),
            ("-m lu -o update -t 1 -l 1 --blocksize 4096", "option '-y'"),
            ("-m lu -o new -t 1 -l 1 -b a -Y tape", "disk and cd"),
            ("-m target -o stat -t 1", "ctl status"),
            ("-m target -o show -t 2147483648", "-t argument"),
            ("-m target -o show -L iser", "iSER is not served"),
        ] {
            let error = request(line).unwrap_err().to_string();
            assert!(error.contains(reason), "{line}: {error}");
        }
    }
}
