//! Every option and form of value of tgt, and what Lunkeep does with it.
//!
//! `tgtd`, `tgtadm` and `import` all decide by this table, and docs/reference/tgt-options.md is generated from it.

use self::Support::{Hint, Implemented, ImportOnly, Refused};

/// Where an option is given.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// An option of `tgtd`, or a key of its `--iscsi`.
    Daemon,
    /// The `--mode` of `tgtadm`; the value is `--op`.
    Operation,
    /// Another option of `tgtadm`.
    Option,
    /// A key of `--params` for a LUN.
    Lun,
    /// The `--name` of a target's parameter. Case does not matter.
    Target,
    /// The `--name` of a system parameter.
    System,
    /// A directive of `targets.conf` that is not one of those parameters.
    Directive,
}

/// What Lunkeep does with an option.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Support {
    /// It works. The text, if any, is for the manual.
    Implemented(&'static str),
    /// It changes neither data nor access, and is accepted with a note that gives this reason.
    Hint(&'static str),
    /// `import` converts it, but `tgtadm` refuses it.
    ImportOnly,
    /// It is refused for this reason.
    Refused(&'static str),
}

/// A row of [`TABLE`].
#[derive(Debug, PartialEq, Eq)]
pub struct Entry {
    /// Where it is given.
    pub kind: Kind,
    /// The options to which the row applies.
    pub names: &'static [&'static str],
    /// The values to which it applies; all if there are none. `A..B` is a range of numbers, and `A*` a prefix.
    pub values: &'static [&'static str],
    /// What Lunkeep does.
    pub support: Support,
}

macro_rules! table {
    ($($kind:ident { $([$($name:literal)*] [$($value:literal)*] $support:expr;)* })*) => {
        &[$($(Entry { kind: Kind::$kind, names: &[$($name),*], values: &[$($value),*], support: $support },)*)*]
    };
}

pub(super) const BLOCK_SIZES: &str = "a disk's block size must be 512 or 4096";
const YES: Support = Implemented("");
const NO_ISER: Support = Refused("iSER is not served; use the driver iscsi");
const OWN_VALUE: Support = Hint("Lunkeep reports its own value");

/// The first row that matches applies. What matches none is an error in tgt too, or a mistake that tgt ignores.
#[rustfmt::skip]
pub const TABLE: &[Entry] = table! {
    Daemon {
        ["foreground" "nodaemonize" "control-port" "pid-file" "debug"] [] YES;
        ["portal" "nop_interval" "nop_count"] [] Implemented("These are keys of `--iscsi`");
        ["nr_iothreads"] [] Hint("threads are started as they are needed");
        ["iser"] [] NO_ISER;
    }
    Operation {
        ["target" "account"] ["new" "delete" "show" "bind" "unbind"] YES;
        ["target"] ["update"] YES;
        ["logicalunit"] ["new" "delete" "update"] YES;
        ["portal"] ["new" "delete" "show"] Implemented("They take `--param portal=ADDR:PORT`. Sessions outlast their portal");
        ["connection"] ["show" "delete"] YES;
        ["system"] ["show" "update" "delete"] YES;
        ["lld"] ["show"] YES;
        ["lld"] ["start"] Hint("the driver iscsi is always started");
        ["lld"] ["stop"] Refused("the driver iscsi cannot stop; use --mode system --op update --name State --value offline");
        ["session"] ["show"] Refused("negotiated parameters are not listed; --mode connection --op show lists the sessions");
        ["system" "target" "logicalunit" "connection"] ["stat"] Refused("tgt's counters are not kept; `lunkeep-target ctl status` has Lunkeep's");
    }
    Option {
        ["control-port" "debug" "tid" "targetname" "lun" "sid" "cid" "name" "value" "params" "user" "password" "outgoing"] [] YES;
        ["force"] [] Implemented("Beyond tgt, it gives a known LUN number to another disk, or takes a locked medium offline");
        ["initiator-address" "initiator-name"] [] Implemented("Either one admits an initiator. Sessions go on after `unbind`");
        ["lld"] ["iscsi"] YES;
        ["lld"] ["iser"] NO_ISER;
        ["backing-store"] [] Implemented("A file or block device, always raw. Without one, the LUN is an empty drive");
        ["device-type"] ["disk" "cd"] Implemented("A CD is read-only and removable");
        ["device-type"] ["tape" "ssc" "changer" "osd" "pt"] Refused("the device types are disk and cd");
        ["blocksize"] ["512" "4096"] YES;
        ["blocksize"] ["2048"] Implemented("Only for a CD");
        ["blocksize"] [] Refused(BLOCK_SIZES);
        ["bstype"] ["rdwr" "aio" "mmc"] YES;
        ["bstype"] ["io_uring"] Hint("it is served as rdwr");
        ["bstype"] ["rbd"] ImportOnly;
        ["bstype"] ["null" "sg" "bsg" "ssc" "smc" "glfs" "sheepdog"] Refused("only files and block devices are served, with the types rdwr and aio");
        ["bsoflags"] ["sync" "direct"] Implemented("Join them with `:`");
        ["bsopts"] ["allow-in-use"] Implemented("Beyond tgt, it serves a device that is mounted or held");
        ["bsopts"] [] Hint("only the type rbd has options");
        ["bus" "host"] [] Refused("the driver iscsi has no bus; bind with --initiator-address or --initiator-name");
    }
    Lun {
        ["scsi_id" "scsi_sn" "vendor_id" "product_id" "product_rev"] [] YES;
        ["readonly" "removable" "thin_provisioning"] ["0" "1..4294967295"] YES;
        ["online"] ["0" "1..4294967295"] Implemented("An offline LUN does no I/O, even if it is not removable");
        ["path"] [] Implemented("It loads another backing store into an offline LUN");
        ["lbppbe"] ["0..15"] Implemented("Physical blocks have 512 or 4096 bytes; another size is reported as 4096");
        ["mode_page"] ["8:0:*" "0x08:0:*" "0x8:0:*"] Implemented("Of the caching page, the write cache bit applies");
        ["sense_format" "la_lba"] ["0"] YES;
        ["sense_format"] [] Hint("an initiator chooses the sense format with MODE SELECT");
        ["mode_page" "la_lba" "optimal_xfer_gran" "optimal_xfer_len" "rotation_rate"] [] OWN_VALUE;
        ["bsopts" "bsoflags"] [] Refused("it applies only to a new LUN; give --bsopts or --bsoflags with --op new");
    }
    Target {
        ["state"] ["ready" "offline"] YES;
        ["HeaderDigest" "DataDigest"] ["None" "CRC32C" "CRC32C,None" "None,CRC32C"] YES;
        ["InitialR2T" "ImmediateData"] ["Yes" "No"] YES;
        ["MaxRecvDataSegmentLength" "FirstBurstLength" "MaxBurstLength"] ["512..16777215"] YES;
        ["MaxOutstandingR2T" "MaxConnections"] ["1..65535"] Implemented("A value above Lunkeep's limit is a hint");
        ["ErrorRecoveryLevel"] ["0..2"] YES;
        ["Strict"] ["Yes" "No"] Implemented("Not in tgt: refuses the [deviations](deviations.md) that are otherwise logged");
        ["OnePortPerName"] ["Yes" "No"] Implemented("Not in tgt: a [QEMU guest](../operating/qemu.md#keep-a-reservation) keeps its reservation");
        ["DefaultTime2Wait" "DefaultTime2Retain"] ["0..3600"] YES;
        ["DataPDUInOrder" "DataSequenceInOrder"] ["Yes"] YES;
        ["DataPDUInOrder" "DataSequenceInOrder"] ["No"] Hint("data is always in order");
        ["IFMarker" "OFMarker"] ["No"] YES;
        ["IFMarker" "OFMarker" "IFMarkInt" "OFMarkInt"] [] Hint("markers are never used");
        ["MaxXmitDataSegmentLength"] [] Hint("the initiator's limit applies");
        ["MaxQueueCmd"] [] Hint("the queue depth follows the free memory");
        ["RDMAExtensions" "TargetRecvDataSegmentLength" "InitiatorRecvDataSegmentLength" "MaxOutstandingUnexpectedPDUs"] [] Hint("it applies only to iSER");
        ["nop_interval" "nop_count"] [] Hint("all targets have the value of tgtd --iscsi");
        ["RedirectAddress" "RedirectPort" "RedirectReason" "RedirectCallback"] [] Refused("logins are not redirected; give initiators the other portal, and unbind them here");
    }
    System {
        ["State"] ["ready" "offline"] YES;
        ["debug"] ["on" "off"] Hint("the log level is that of tgtd --debug");
        ["iSNS"] ["Off"] YES;
        ["iSNS"] ["On"] Refused("there is no iSNS client; initiators discover targets at a portal, with iSNS Off");
        ["iSNSServerIP" "iSNSServerPort" "iSNSAccessControl"] [] Hint("iSNS is off");
    }
    Directive {
        ["include" "default-driver" "ignore-errors" "control-port" "incomingdiscoveryuser" "outgoingdiscoveryuser"] [] YES;
        ["driver" "controller_tid" "incominguser" "outgoinguser" "initiator-address" "initiator-name" "backing-store"] [] YES;
        ["direct-store"] [] Implemented("Like `tgt-admin`, `import` asks the device with `sg_inq` and `sg_readcap`");
        ["lun" "params" "write-cache" "device-type" "bs-type" "bsopts" "bsoflags" "block-size" "allow-in-use"] [] YES;
    }
};

/// Why an option is not taken.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Refusal {
    /// tgt does not have it either.
    #[error("{0}")]
    Invalid(String),
    #[error("{0}")]
    Unsupported(String),
}

/// Reads the number at the start of `text` as `tgtadm` does, which ignores the rest, such as the colon in `Target 1:`.
pub(crate) fn leading_number<T: TryFrom<u64>>(text: &str) -> Option<T> {
    let text = text.trim_start();
    let mut starts = text.char_indices().rev().map(|(at, last)| &text[..at + last.len_utf8()]);
    let digits = starts.find(|start| number::<u64>(start).is_some())?;
    // Further digits mean an overflow, or an octal number with an 8 or 9.
    number(digits).filter(|_| !text[digits.len()..].starts_with(|next: char| next.is_ascii_digit()))
}

/// Reads a number as strtoul(3) does with base 0.
pub(crate) fn number<T: TryFrom<u64>>(text: &str) -> Option<T> {
    let (digits, radix) = match text.strip_prefix("0x").or_else(|| text.strip_prefix("0X")) {
        Some(digits) => (digits, 16),
        None => (text, if text.starts_with('0') { 8 } else { 10 }),
    };
    u64::from_str_radix(digits, radix).ok()?.try_into().ok()
}

impl Entry {
    fn is_same(&self, own: &str, text: &str) -> bool {
        own == text || self.kind == Kind::Target && own.eq_ignore_ascii_case(text)
    }

    /// The row's spelling of `name`, if it has that option.
    pub fn name(&self, name: &str) -> Option<&'static str> {
        self.names.iter().copied().find(|own| self.is_same(own, name))
    }

    /// Which of the row's values `text` is. Empty if the row applies to all.
    pub fn value(&self, text: &str) -> Option<&'static str> {
        let matches = |own: &&str| {
            let (low, high) = own.split_once("..").unwrap_or((own, own));
            match (low.parse::<u64>(), high.parse(), own.strip_suffix('*')) {
                (Ok(low), Ok(high), _) => number(text).is_some_and(|it| (low..=high).contains(&it)),
                (.., Some(prefix)) => text.starts_with(prefix),
                _ => self.is_same(own, text),
            }
        };
        if self.values.is_empty() { Some("") } else { self.values.iter().copied().find(matches) }
    }
}

/// The rows of the option `name`.
pub(crate) fn rows(kind: Kind, name: &str) -> impl Iterator<Item = &'static Entry> {
    TABLE.iter().filter(move |entry| entry.kind == kind && entry.name(name).is_some())
}

/// The row that applies to an option with this value.
pub fn find(kind: Kind, name: &str, value: &str) -> Option<&'static Entry> {
    rows(kind, name).find(|entry| entry.value(value).is_some())
}

/// Decides whether an option is taken. Returns the note for the user if it is only a hint.
pub(crate) fn check(kind: Kind, name: &str, value: &str) -> Result<Option<String>, Refusal> {
    let separator = if matches!(kind, Kind::Lun | Kind::Target | Kind::System) { '=' } else { ' ' };
    let given = || format!("{name}{separator}{value}");
    match find(kind, name, value).map(|entry| entry.support) {
        Some(Implemented(_)) => Ok(None),
        Some(Hint(reason)) => Ok(Some(ignored(name, reason))),
        Some(Refused(reason)) => Err(Refusal::Unsupported(format!("{}: {reason}", given()))),
        Some(ImportOnly) => Err(Refusal::Unsupported(format!(
            "{}: only `lunkeep-target serve` has it; convert targets.conf with `lunkeep-target import`",
            given()
        ))),
        None => {
            let taken = rows(kind, name).filter(|entry| matches!(entry.support, Implemented(_) | Hint(_)));
            let values = Vec::from_iter(taken.flat_map(|entry| entry.values).copied()).join(" or ");
            let values = values.replace("1..4294967295", "1").replace("..", " to ");
            Err(Refusal::Invalid(match values.is_empty() {
                true => format!("tgt has no parameter {name}"),
                false => format!("{}: the value must be {values}", given()),
            }))
        }
    }
}

/// The note for a hint that is not applied.
pub(crate) fn ignored(name: &str, reason: &str) -> String {
    format!("{name} has no effect: {reason}")
}
