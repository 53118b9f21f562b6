//! The table of all text keys (RFC 7143 §12, §13), shared by the code, the documentation and the tests.
//!
//! `IO` (initialize only) keys are valid in the login of any connection, `LO` (leading only) keys in the
//! login of a session's first connection, `FFPO` keys in the full feature phase, and `ALL` keys in both
//! phases.

use crate::limits::{
    CHAP_CHALLENGE_LEN_MAX, DATA_SEGMENT_LEN_MAX, DATA_SEGMENT_LEN_MIN, ISCSI_NAME_LEN_MAX, KEY_VALUE_LEN_MAX,
};

/// One end of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// The side that opened the connection.
    Initiator,
    /// The side that accepted the connection.
    Target,
}

impl Role {
    /// The other end.
    #[must_use]
    pub const fn peer(self) -> Self {
        match self {
            Self::Initiator => Self::Target,
            Self::Target => Self::Initiator,
        }
    }
}

impl std::fmt::Display for Role {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Initiator => "initiator",
            Self::Target => "target",
        })
    }
}

/// The connection phases that determine which keys are valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Phase {
    /// Login, SecurityNegotiation.
    Security,
    /// Login, LoginOperationalNegotiation.
    Operational,
    /// After login: Text Requests and Text Responses.
    FullFeature,
}

impl std::fmt::Display for Phase {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Security => "security negotiation",
            Self::Operational => "operational negotiation",
            Self::FullFeature => "full feature phase",
        })
    }
}

/// When one side may send a key (RFC 7143 §13, "Use").
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Use {
    /// Only in the security stage: AuthMethod and the keys of the methods (RFC 7143 §12).
    Security,
    /// `IO`: login of any connection, including the security stage (RFC 7143 §12 lists these keys).
    LoginAnyStage,
    /// `IO`: login of any connection, operational stage.
    InitializeOnly,
    /// `LO`: login of the leading connection, operational stage.
    LeadingOnly,
    /// `FFPO`.
    FullFeatureOnly,
    /// `ALL`: login and full feature phase, except the security stage.
    Any,
    /// `ALL`: login and full feature phase, including the security stage.
    AnyStage,
}

impl Use {
    /// Whether a text key with this "Use" attribute may be sent in `phase`.
    #[must_use]
    pub const fn allows(self, phase: Phase) -> bool {
        match phase {
            Phase::Security => matches!(self, Self::Security | Self::LoginAnyStage | Self::AnyStage),
            Phase::Operational => !matches!(self, Self::Security | Self::FullFeatureOnly),
            Phase::FullFeature => matches!(self, Self::FullFeatureOnly | Self::Any | Self::AnyStage),
        }
    }
}

/// Whether a text key's value applies to the whole session or to one connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Scope {
    /// The session (`SW`).
    Session,
    /// One connection (`CO`).
    Connection,
}

/// The syntax of a declared value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
    /// An iSCSI name.
    Name,
    /// UTF-8 text of limited length.
    Text {
        /// Longest value in bytes.
        len_max: usize,
    },
    /// A number in an inclusive range.
    Number {
        /// Smallest value.
        low: u32,
        /// Largest value.
        high: u32,
    },
    /// One of a fixed set of words.
    OneOf(&'static [&'static str]),
    /// `host[:port][,portal-group-tag]`.
    Address,
}

/// How a key's result is determined (RFC 7143 §6.2).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// One side declares a value, and there is no reply (RFC 7143 §6.2, declarative).
    Declaration(Form),
    /// The responder picks the first member of the originator's list that it supports (RFC 7143 §6.2.1).
    List(&'static [&'static str]),
    /// The logical AND of both sides' values.
    And,
    /// The logical OR of both sides' values.
    Or,
    /// The smaller number.
    Minimum {
        /// Smallest value.
        low: u32,
        /// Largest value.
        high: u32,
    },
    /// The larger number.
    Maximum {
        /// Smallest value.
        low: u32,
        /// Largest value.
        high: u32,
    },
    /// A text key of an authentication method, such as CHAP_C. The peer replies with other keys, such as
    /// CHAP_R, rather than with a value for the same key (RFC 7143 §12.1).
    Authentication {
        /// The AuthMethod that the key belongs to.
        method: &'static str,
        /// Longest value in bytes, after decoding.
        len_max: usize,
    },
    /// An obsolete key. The reply is always `answer`, never NotUnderstood (RFC 7143 §13.25).
    Obsolete {
        /// The value to reply with.
        answer: &'static str,
    },
}

/// One row of the table.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KeyRow {
    /// The key.
    pub key: Key,
    /// Its name on the wire.
    pub name: &'static str,
    /// Where RFC 7143 defines it.
    pub clause: &'static str,
    /// The phases in which an initiator may offer or declare the key. `None` if it never may.
    pub initiator: Option<Use>,
    /// The phases in which a target may offer or declare the key. `None` if it never may.
    pub target: Option<Use>,
    /// The scope of the result.
    pub scope: Scope,
    /// "Irrelevant when SessionType=Discovery".
    pub irrelevant_in_discovery: bool,
    /// How the result is determined.
    pub kind: Kind,
    /// The default value.
    pub default: Option<&'static str>,
}

impl KeyRow {
    /// When `role` may originate the key, if ever.
    #[must_use]
    pub const fn used_by(&self, role: Role) -> Option<Use> {
        match role {
            Role::Initiator => self.initiator,
            Role::Target => self.target,
        }
    }

    /// Whether the key may repeat within one text, as in a SendTargets response (RFC 7143 Appendix C).
    #[must_use]
    pub const fn repeatable(&self) -> bool {
        matches!(self.key, Key::TargetName | Key::TargetAddress)
    }
}

/// Either side may originate the key.
const fn both(when: Use) -> [Option<Use>; 2] {
    [Some(when), Some(when)]
}

/// Only the initiator may originate the key.
const fn initiator(when: Use) -> [Option<Use>; 2] {
    [Some(when), None]
}

/// Only the target may originate the key.
const fn target(when: Use) -> [Option<Use>; 2] {
    [None, Some(when)]
}

const RELEVANT: bool = false;
const IRRELEVANT: bool = true;

const SEGMENT: (u32, u32) = (DATA_SEGMENT_LEN_MIN, DATA_SEGMENT_LEN_MAX);
const ALIAS: Kind = Kind::Declaration(Form::Text { len_max: KEY_VALUE_LEN_MAX });
const MARKER: Kind = Kind::Obsolete { answer: "No" };
const MARKER_INTERVAL: Kind = Kind::Obsolete { answer: "Reject" };

const fn method(method: &'static str, len_max: usize) -> Kind {
    Kind::Authentication { method, len_max }
}

/// Length limit for the values of Kerberos and SRP login keys. Neither authentication method is supported.
const FOREIGN_LEN_MAX: usize = 4096;

/// Generates the `Key` enum and the table from one list, so that they cannot diverge.
macro_rules! key_table {
    ($($key:ident $name:literal $clause:literal $who:expr, $scope:ident, $discovery:ident, $kind:expr, $default:expr;)*) => {
        /// A key of RFC 7143.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
        pub enum Key {
            $(#[doc = concat!("`", $name, "`, RFC 7143 §", $clause)] $key,)*
        }

        /// Every key, in the order in which RFC 7143 defines them.
        pub static KEYS: &[KeyRow] = &[$(*Key::$key.row(),)*];

        impl Key {
            /// The key's entry in the key table.
            #[must_use]
            pub const fn row(self) -> &'static KeyRow {
                match self {
                    $(Self::$key => {
                        const ROW: &KeyRow = &KeyRow {
                            key: Key::$key,
                            name: $name,
                            clause: $clause,
                            initiator: $who[0],
                            target: $who[1],
                            scope: Scope::$scope,
                            irrelevant_in_discovery: $discovery,
                            kind: $kind,
                            default: $default,
                        };
                        ROW
                    })*
                }
            }

            /// Looks a key up by its case-sensitive name (RFC 7143 §6.1).
            #[must_use]
            pub fn from_name(name: &str) -> Option<Self> {
                match name {
                    $($name => Some(Self::$key),)*
                    _ => None,
                }
            }
        }
    };
}

use Use::{
    Any, AnyStage, FullFeatureOnly, InitializeOnly, LeadingOnly, LoginAnyStage, Security as SecurityOnly,
};

key_table! {
    // Columns: key, name, clause, originator and use, scope, relevance in discovery, kind, default.
    AuthMethod                  "AuthMethod"               "12.1"     both(SecurityOnly),          Connection, RELEVANT,    Kind::List(&["CHAP", "None"]),                          Some("None");
    KrbApReq                    "KRB_AP_REQ"               "12.1.1"   initiator(SecurityOnly),     Connection, RELEVANT,    method("KRB5", FOREIGN_LEN_MAX),                        None;
    KrbApRep                    "KRB_AP_REP"               "12.1.1"   target(SecurityOnly),        Connection, RELEVANT,    method("KRB5", FOREIGN_LEN_MAX),                        None;
    SrpU                        "SRP_U"                    "12.1.2"   initiator(SecurityOnly),     Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    TargetAuth                  "TargetAuth"               "12.1.2"   initiator(SecurityOnly),     Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpGroup                    "SRP_GROUP"                "12.1.2"   both(SecurityOnly),          Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpA                        "SRP_A"                    "12.1.2"   initiator(SecurityOnly),     Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpS                        "SRP_s"                    "12.1.2"   target(SecurityOnly),        Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpB                        "SRP_B"                    "12.1.2"   target(SecurityOnly),        Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpM                        "SRP_M"                    "12.1.2"   initiator(SecurityOnly),     Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    SrpHm                       "SRP_HM"                   "12.1.2"   target(SecurityOnly),        Connection, RELEVANT,    method("SRP", FOREIGN_LEN_MAX),                         None;
    ChapA                       "CHAP_A"                   "12.1.3"   both(SecurityOnly),          Connection, RELEVANT,    method("CHAP", KEY_VALUE_LEN_MAX),                      None;
    ChapI                       "CHAP_I"                   "12.1.3"   both(SecurityOnly),          Connection, RELEVANT,    method("CHAP", 1),                                      None;
    ChapC                       "CHAP_C"                   "12.1.3"   both(SecurityOnly),          Connection, RELEVANT,    method("CHAP", CHAP_CHALLENGE_LEN_MAX),                 None;
    ChapN                       "CHAP_N"                   "12.1.3"   both(SecurityOnly),          Connection, RELEVANT,    method("CHAP", KEY_VALUE_LEN_MAX),                      None;
    ChapR                       "CHAP_R"                   "12.1.3"   both(SecurityOnly),          Connection, RELEVANT,    method("CHAP", KEY_VALUE_LEN_MAX),                      None;
    HeaderDigest                "HeaderDigest"             "13.1"     both(InitializeOnly),        Connection, RELEVANT,    Kind::List(&["CRC32C", "None"]),                        Some("None");
    DataDigest                  "DataDigest"               "13.1"     both(InitializeOnly),        Connection, RELEVANT,    Kind::List(&["CRC32C", "None"]),                        Some("None");
    MaxConnections              "MaxConnections"           "13.2"     both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Minimum { low: 1, high: 65535 },                  Some("1");
    SendTargets                 "SendTargets"              "13.3"     initiator(FullFeatureOnly),  Session,    RELEVANT,    Kind::Declaration(Form::Text { len_max: KEY_VALUE_LEN_MAX }), None;
    TargetName                  "TargetName"               "13.4"     [Some(LoginAnyStage), Some(FullFeatureOnly)], Session, RELEVANT, Kind::Declaration(Form::Name),                    None;
    InitiatorName               "InitiatorName"            "13.5"     initiator(LoginAnyStage),    Session,    RELEVANT,    Kind::Declaration(Form::Name),                          None;
    TargetAlias                 "TargetAlias"              "13.6"     target(AnyStage),            Session,    RELEVANT,    ALIAS,                                                  None;
    InitiatorAlias              "InitiatorAlias"           "13.7"     initiator(AnyStage),         Session,    RELEVANT,    ALIAS,                                                  None;
    TargetAddress               "TargetAddress"            "13.8"     target(AnyStage),            Session,    RELEVANT,    Kind::Declaration(Form::Address),                       None;
    TargetPortalGroupTag        "TargetPortalGroupTag"     "13.9"     target(LoginAnyStage),       Session,    RELEVANT,    Kind::Declaration(Form::Number { low: 0, high: 65535 }), None;
    InitialR2T                  "InitialR2T"               "13.10"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Or,                                               Some("Yes");
    ImmediateData               "ImmediateData"            "13.11"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::And,                                              Some("Yes");
    MaxRecvDataSegmentLength    "MaxRecvDataSegmentLength" "13.12"    both(Any),                   Connection, RELEVANT,    Kind::Declaration(Form::Number { low: SEGMENT.0, high: SEGMENT.1 }), Some("8192");
    MaxBurstLength              "MaxBurstLength"           "13.13"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Minimum { low: SEGMENT.0, high: SEGMENT.1 },      Some("262144");
    FirstBurstLength            "FirstBurstLength"         "13.14"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Minimum { low: SEGMENT.0, high: SEGMENT.1 },      Some("65536");
    DefaultTime2Wait            "DefaultTime2Wait"         "13.15"    both(LeadingOnly),           Session,    RELEVANT,    Kind::Maximum { low: 0, high: 3600 },                   Some("2");
    DefaultTime2Retain          "DefaultTime2Retain"       "13.16"    both(LeadingOnly),           Session,    RELEVANT,    Kind::Minimum { low: 0, high: 3600 },                   Some("20");
    MaxOutstandingR2T           "MaxOutstandingR2T"        "13.17"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Minimum { low: 1, high: 65535 },                  Some("1");
    DataPDUInOrder              "DataPDUInOrder"           "13.18"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Or,                                               Some("Yes");
    DataSequenceInOrder         "DataSequenceInOrder"      "13.19"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Or,                                               Some("Yes");
    ErrorRecoveryLevel          "ErrorRecoveryLevel"       "13.20"    both(LeadingOnly),           Session,    RELEVANT,    Kind::Minimum { low: 0, high: 2 },                      Some("0");
    SessionType                 "SessionType"              "13.21"    initiator(LoginAnyStage),    Session,    RELEVANT,    Kind::Declaration(Form::OneOf(&["Discovery", "Normal"])), Some("Normal");
    TaskReporting               "TaskReporting"            "13.23"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::List(&["RFC3720", "ResponseFence", "FastAbort"]), Some("RFC3720");
    IscsiProtocolLevel          "iSCSIProtocolLevel"       "13.24"    both(LeadingOnly),           Session,    IRRELEVANT,  Kind::Minimum { low: 0, high: 31 },                     Some("1");
    IFMarker                    "IFMarker"                 "13.25"    both(InitializeOnly),        Connection, RELEVANT,    MARKER,                                                 Some("No");
    OFMarker                    "OFMarker"                 "13.25"    both(InitializeOnly),        Connection, RELEVANT,    MARKER,                                                 Some("No");
    IFMarkInt                   "IFMarkInt"                "13.25"    both(InitializeOnly),        Connection, RELEVANT,    MARKER_INTERVAL,                                        None;
    OFMarkInt                   "OFMarkInt"                "13.25"    both(InitializeOnly),        Connection, RELEVANT,    MARKER_INTERVAL,                                        None;
    NodeArchitecture            "X#NodeArchitecture"       "13.26"    both(LeadingOnly),           Session,    RELEVANT,    ALIAS,                                                  None;
}

impl Key {
    /// The key's name on the wire.
    #[must_use]
    pub const fn name(self) -> &'static str {
        self.row().name
    }
}

impl std::fmt::Display for Key {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.name())
    }
}

const _: () = assert!(ISCSI_NAME_LEN_MAX <= KEY_VALUE_LEN_MAX);

#[cfg(test)]
mod tests;
