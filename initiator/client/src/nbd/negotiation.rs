//! Handles a client's options after the greeting ("Fixed newstyle negotiation"). Does no I/O.

use bytes::{BufMut, BytesMut};

use super::export::Export;
use super::wire::{Fields, OptionReply, handshake, info, option, option_reply, put_text};

/// The only supported metadata context ("Metadata querying").
const BASE_ALLOCATION: &str = "base:allocation";

/// The context ID of base:allocation in replies.
pub(super) const ALLOCATION_CONTEXT: u32 = 1;

/// The features negotiated for the transmission phase.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Negotiated {
    /// Replies are structured.
    pub(super) structured: bool,
    /// base:allocation was chosen.
    pub(super) allocation: bool,
}

/// What to do when the replies to an option have been sent.
#[derive(Clone, Copy)]
pub(super) enum Step<'a> {
    /// Wait for the next option.
    Option,
    /// The transmission phase begins, for this export.
    Transmit(&'a Export, Negotiated),
    /// Close the connection.
    Close,
}

/// The state of a handshake.
pub(super) struct Negotiation<'a> {
    exports: &'a [Export],
    fixed: bool,
    no_zeroes: bool,
    structured: bool,
    /// The export for which base:allocation was selected. The selection applies to no other
    /// ("NBD_OPT_SET_META_CONTEXT").
    allocation_of: Option<&'a Export>,
}

impl<'a> Negotiation<'a> {
    /// Starts a handshake. Returns `None` for unknown client flags, and the server must then close the
    /// connection ("Client flags").
    pub(super) fn new(exports: &'a [Export], client_flags: u32) -> Option<Self> {
        let known = u32::from(handshake::FIXED_NEWSTYLE | handshake::NO_ZEROES);
        (client_flags & !known == 0).then_some(())?;
        let has = |flag: u16| client_flags & u32::from(flag) != 0;
        Some(Self {
            exports,
            fixed: has(handshake::FIXED_NEWSTYLE),
            no_zeroes: has(handshake::NO_ZEROES),
            structured: false,
            allocation_of: None,
        })
    }

    /// Finds an export by name. The empty name selects the first.
    fn find(&self, name: &str) -> Option<&'a Export> {
        self.exports.iter().find(|export| export.matches_name(name))
    }

    /// Returns the export named in an NBD_OPT_EXPORT_NAME, NBD_OPT_INFO or NBD_OPT_GO request. These are the
    /// options whose replies include the export's size.
    pub(super) fn reports_size_of(&self, number: u32, data: &[u8]) -> Option<&'a Export> {
        let name = match number {
            option::EXPORT_NAME => std::str::from_utf8(data).ok(),
            option::INFO | option::GO => read_info(data).map(|(name, _)| name),
            _ => None,
        };
        self.find(name?)
    }

    fn transmit(&self, export: &'a Export) -> Step<'a> {
        let allocation = self.allocation_of.is_some_and(|chosen| std::ptr::eq(chosen, export));
        Step::Transmit(export, Negotiated { structured: self.structured, allocation })
    }

    /// Replies to an oversized option, whose data was skipped.
    pub(super) fn too_big(&self, number: u32, out: &mut BytesMut) -> Step<'a> {
        if !self.fixed || number == option::EXPORT_NAME {
            return Step::Close;
        }
        option_reply(out, number, OptionReply::ErrTooBig, b"option data is too long");
        Step::Option
    }

    /// Handles an option, and appends the replies to `out`.
    pub(super) fn handle(&mut self, number: u32, data: &[u8], out: &mut BytesMut) -> Step<'a> {
        if !self.fixed && number != option::EXPORT_NAME {
            // A client without fixed newstyle cannot parse option replies.
            return Step::Close;
        }
        match number {
            option::EXPORT_NAME => self.export_name(data, out),
            option::ABORT => {
                option_reply(out, number, OptionReply::Ack, &[]);
                Step::Close
            }
            option::LIST => self.list(data, out),
            option::INFO | option::GO => self.info(number, data, out),
            option::STRUCTURED_REPLY => {
                if data.is_empty() {
                    self.structured = true;
                    option_reply(out, number, OptionReply::Ack, &[]);
                } else {
                    option_reply(out, number, OptionReply::ErrInvalid, b"this option takes no data");
                }
                Step::Option
            }
            option::LIST_META_CONTEXT | option::SET_META_CONTEXT => self.contexts(number, data, out),
            _ => {
                option_reply(out, number, OptionReply::ErrUnsupported, b"unsupported option");
                Step::Option
            }
        }
    }

    /// NBD_OPT_EXPORT_NAME has no error reply, so an unknown name closes the connection.
    fn export_name(&self, name: &[u8], out: &mut BytesMut) -> Step<'a> {
        let Some(export) = std::str::from_utf8(name).ok().and_then(|name| self.find(name)) else {
            return Step::Close;
        };
        self.put_size_and_flags(export, out);
        if !self.no_zeroes {
            out.put_bytes(0, 124);
        }
        self.transmit(export)
    }

    fn list(&self, data: &[u8], out: &mut BytesMut) -> Step<'a> {
        if !data.is_empty() {
            option_reply(out, option::LIST, OptionReply::ErrInvalid, b"this option takes no data");
            return Step::Option;
        }
        for export in self.exports.iter().filter(|export| export.name != super::zeroing::NAME) {
            let mut server = BytesMut::new();
            put_text(&mut server, &export.name);
            server.put_slice(export.description.as_bytes());
            option_reply(out, option::LIST, OptionReply::Server, &server);
        }
        option_reply(out, option::LIST, OptionReply::Ack, &[]);
        Step::Option
    }

    fn info(&self, number: u32, data: &[u8], out: &mut BytesMut) -> Step<'a> {
        let Some((name, asked)) = read_info(data) else {
            option_reply(
                out,
                number,
                OptionReply::ErrInvalid,
                b"expected a name and a list of information types",
            );
            return Step::Option;
        };
        let Some(export) = self.find(name) else {
            option_reply(out, number, OptionReply::ErrUnknown, b"there is no export of this name");
            return Step::Option;
        };
        let mut body = BytesMut::new();
        let mut put_info = |kind: u16, fill: &dyn Fn(&mut BytesMut)| {
            body.clear();
            body.put_u16(kind);
            fill(&mut body);
            option_reply(out, number, OptionReply::Info, &body);
        };
        put_info(info::EXPORT, &|body| self.put_size_and_flags(export, body));
        // Send the block sizes even if the client has not asked for them, because unaligned requests fail
        // with EINVAL.
        let sizes = export.block_sizes();
        put_info(info::BLOCK_SIZE, &|body| {
            [sizes.minimum, sizes.preferred, sizes.maximum].into_iter().for_each(|size| body.put_u32(size));
        });
        if asked.contains(&info::NAME) {
            put_info(info::NAME, &|body| body.put_slice(export.name.as_bytes()));
        }
        if asked.contains(&info::DESCRIPTION) {
            put_info(info::DESCRIPTION, &|body| body.put_slice(export.description.as_bytes()));
        }
        option_reply(out, number, OptionReply::Ack, &[]);
        if number == option::GO { self.transmit(export) } else { Step::Option }
    }

    fn contexts(&mut self, number: u32, data: &[u8], out: &mut BytesMut) -> Step<'a> {
        let sets = number == option::SET_META_CONTEXT;
        if sets {
            // Clear the previous selection first, so that no context stays selected if this option fails.
            self.allocation_of = None;
        }
        let Some((name, queries)) = read_contexts(data).filter(|_| self.structured || !sets) else {
            let why = b"expected a name and queries, after negotiating structured replies";
            option_reply(out, number, OptionReply::ErrInvalid, why);
            return Step::Option;
        };
        let Some(export) = self.find(name) else {
            option_reply(out, number, OptionReply::ErrUnknown, b"there is no export of this name");
            return Step::Option;
        };
        let asked = match queries.as_slice() {
            // With no queries, LIST_META_CONTEXT returns all contexts and SET_META_CONTEXT selects none.
            [] => !sets,
            some => some.iter().any(|query| *query == BASE_ALLOCATION || (!sets && *query == "base:")),
        };
        if asked && export.supports_allocation() {
            let mut body = BytesMut::new();
            body.put_u32(if sets { ALLOCATION_CONTEXT } else { 0 });
            body.put_slice(BASE_ALLOCATION.as_bytes());
            option_reply(out, number, OptionReply::MetaContext, &body);
            self.allocation_of = sets.then_some(export);
        }
        option_reply(out, number, OptionReply::Ack, &[]);
        Step::Option
    }

    fn put_size_and_flags(&self, export: &Export, out: &mut BytesMut) {
        out.put_u64(export.device.geometry().size);
        out.put_u16(export.flags(self.structured));
    }
}

/// Name and information types of NBD_OPT_INFO and NBD_OPT_GO.
fn read_info(data: &[u8]) -> Option<(&str, Vec<u16>)> {
    let mut fields = Fields(data);
    let name = fields.text()?;
    let count = fields.u16()?;
    let asked = (0..count).map(|_| fields.u16()).collect::<Option<Vec<u16>>>()?;
    fields.0.is_empty().then_some((name, asked))
}

/// Parses the export name and queries of NBD_OPT_LIST_META_CONTEXT or NBD_OPT_SET_META_CONTEXT.
fn read_contexts(data: &[u8]) -> Option<(&str, Vec<&str>)> {
    let mut fields = Fields(data);
    let name = fields.text()?;
    let count = fields.u32()?;
    // Collecting stops at the end of the data, so a bogus count causes no large allocation.
    let queries = (0..count).map(|_| fields.text()).collect::<Option<Vec<&str>>>()?;
    fields.0.is_empty().then_some((name, queries))
}
