//! Generic netlink requests with one reply (netlink(7), `linux/genetlink.h`). Integers are in the host's byte
//! order.

use std::io;

use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketFlags, SocketType, netlink};

const REQUEST_AND_ACK: u16 = 1 | 4;
const NLMSG_ERROR: u16 = 2;
const NLA_F_NESTED: u16 = 1 << 15;
/// `struct nlmsghdr`
const HEADER_LEN: usize = 16;
/// `struct nlmsghdr` plus `struct genlmsghdr`.
const HEADERS_LEN: usize = HEADER_LEN + 4;

const CONTROLLER: Family = Family(0x10);
const CTRL_CMD_GETFAMILY: u8 = 3;
const CTRL_ATTR_FAMILY_ID: u16 = 1;
const CTRL_ATTR_FAMILY_NAME: u16 = 2;

pub(super) struct Family(u16);

impl Family {
    pub(super) fn find(name: &str) -> io::Result<Self> {
        let reply = CONTROLLER.call(CTRL_CMD_GETFAMILY, &string(CTRL_ATTR_FAMILY_NAME, name))?;
        value(&reply, CTRL_ATTR_FAMILY_ID).map(|id| Self(u16::from_ne_bytes(id)))
    }

    /// Returns the attributes of the reply; none if the kernel only acknowledges.
    pub(super) fn call(&self, command: u8, attributes: &[u8]) -> io::Result<Vec<u8>> {
        let (family, flags) = (AddressFamily::NETLINK, SocketFlags::CLOEXEC);
        let socket = rustix::net::socket_with(family, SocketType::RAW, flags, Some(netlink::GENERIC))?;
        let len = u32::try_from(HEADERS_LEN + attributes.len()).map_err(io::Error::other)?;
        let mut request = len.to_ne_bytes().to_vec();
        request.extend(self.0.to_ne_bytes());
        request.extend(REQUEST_AND_ACK.to_ne_bytes());
        // Sequence number and port; command, version and padding.
        request.extend([0; 8]);
        request.extend([command, 1, 0, 0]);
        request.extend(attributes);
        // The kernel handles the request, and queues its answers, within this call.
        rustix::net::send(&socket, &request, SendFlags::empty())?;
        let mut reply = vec![0; 8192];
        let (len, _) = rustix::net::recv(&socket, &mut reply[..], RecvFlags::DONTWAIT)?;
        reply.truncate(len);
        if u16::from_ne_bytes(field(&reply, 4)?) != NLMSG_ERROR {
            return Ok(reply.get(HEADERS_LEN..).unwrap_or_default().to_vec());
        }
        match i32::from_ne_bytes(field(&reply, HEADER_LEN)?) {
            0 => Ok(Vec::new()),
            code => Err(io::Error::from_raw_os_error(code.saturating_neg())),
        }
    }
}

pub(super) fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
    let len = u16::try_from(4 + value.len()).unwrap_or(u16::MAX);
    let mut bytes = [&len.to_ne_bytes(), &kind.to_ne_bytes(), value].concat();
    bytes.resize(bytes.len().next_multiple_of(4), 0);
    bytes
}

pub(super) fn nested(kind: u16, attributes: &[u8]) -> Vec<u8> {
    attribute(kind | NLA_F_NESTED, attributes)
}

pub(super) fn string(kind: u16, text: &str) -> Vec<u8> {
    attribute(kind, &[text.as_bytes(), b"\0"].concat())
}

/// The value of the first attribute of this kind.
pub(super) fn value<const N: usize>(attributes: &[u8], kind: u16) -> io::Result<[u8; N]> {
    let mut at = 0;
    while u16::from_ne_bytes(field(attributes, at + 2)?) != kind {
        at += usize::from(u16::from_ne_bytes(field(attributes, at)?)).max(4).next_multiple_of(4);
    }
    field(attributes, at + 4)
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> io::Result<[u8; N]> {
    let field = bytes.get(at..).and_then(|rest| rest.first_chunk().copied());
    field.ok_or_else(|| io::Error::other("incomplete netlink reply"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn family_lookup_finds_known_name_and_fails_for_unknown() {
        assert_eq!(Family::find("nlctrl").unwrap().0, CONTROLLER.0);
        assert_eq!(Family::find("lunkeep").err().map(|error| error.kind()), Some(io::ErrorKind::NotFound));
    }
}
