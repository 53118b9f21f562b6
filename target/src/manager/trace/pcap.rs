//! Writes traced PDUs as a pcap file. The TCP segments and IP packets are synthesized, and digests are
//! omitted.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

/// Maximum payload per packet, safely below the IPv4 limit.
const SEGMENT: usize = 60_000;

/// Raw IP packets (LINKTYPE_RAW).
const LINK_TYPE: u32 = 101;

/// Flags PSH and ACK.
const FLAGS: u8 = 0x18;

/// The file header: microsecond timestamps, untruncated packets.
#[must_use]
pub(crate) fn header() -> Vec<u8> {
    let mut file = Vec::new();
    file.extend(0xa1b2_c3d4_u32.to_le_bytes());
    file.extend([2_u16, 4].iter().flat_map(|version| version.to_le_bytes()));
    file.extend([0, 0, 1 << 18, LINK_TYPE].iter().flat_map(|word: &u32| word.to_le_bytes()));
    file
}

/// The TCP sequence number of each direction of each connection.
#[derive(Debug, Default)]
pub(crate) struct Capture {
    sent: HashMap<(SocketAddr, SocketAddr), u32>,
}

impl Capture {
    /// Encodes `bytes` as pcap records of packets from one address to another.
    pub(crate) fn packets(
        &mut self,
        time: SystemTime,
        from: SocketAddr,
        to: SocketAddr,
        bytes: &[u8],
    ) -> Vec<u8> {
        let mut all = Vec::new();
        for part in bytes.chunks(SEGMENT) {
            // Sequence numbers start at 1, as if the connection had begun with the trace.
            let acknowledged = self.sent.get(&(to, from)).copied().unwrap_or(1);
            let sequence = self.sent.entry((from, to)).or_insert(1);
            let packet = packet(from, to, (*sequence, acknowledged), part);
            *sequence = sequence.wrapping_add(u32::try_from(part.len()).unwrap_or_default());
            let since = time.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
            let length = u32::try_from(packet.len()).unwrap_or_default();
            // Seconds are 32 bits in this format.
            let seconds = u32::try_from(since.as_secs()).unwrap_or(u32::MAX);
            all.extend(
                [seconds, since.subsec_micros(), length, length].iter().flat_map(|word| word.to_le_bytes()),
            );
            all.extend(packet);
        }
        all
    }
}

fn packet(from: SocketAddr, to: SocketAddr, (sequence, acknowledged): (u32, u32), data: &[u8]) -> Vec<u8> {
    let mut segment = Vec::with_capacity(20 + data.len());
    segment.extend([from.port(), to.port()].iter().flat_map(|port| port.to_be_bytes()));
    segment.extend([sequence, acknowledged].iter().flat_map(|number| number.to_be_bytes()));
    // TCP data offset (five words), flags, window size, checksum (filled in below) and urgent pointer.
    segment.extend([5 << 4, FLAGS, 0xff, 0xff, 0, 0, 0, 0]);
    segment.extend(data);
    let length = u16::try_from(segment.len()).unwrap_or(u16::MAX);
    let (addresses, mut packet): (Vec<u8>, Vec<u8>) = match (from.ip().to_canonical(), to.ip().to_canonical())
    {
        (IpAddr::V4(from), IpAddr::V4(to)) => {
            let addresses = [from.octets(), to.octets()].concat();
            let total = length.saturating_add(20).to_be_bytes();
            // IPv4 version and header length, total length, Don't Fragment flag, TTL and protocol (TCP).
            let mut header = vec![0x45, 0, total[0], total[1], 0, 0, 0x40, 0, 64, 6, 0, 0];
            header.extend(&addresses);
            let sum = checksum(&[&header]);
            header[10..12].copy_from_slice(&sum);
            (addresses, header)
        }
        (from, to) => {
            let octets = |address: IpAddr| match address {
                IpAddr::V4(address) => address.to_ipv6_mapped().octets(),
                IpAddr::V6(address) => address.octets(),
            };
            let addresses = [octets(from), octets(to)].concat();
            let mut header = vec![0x60, 0, 0, 0];
            header.extend(length.to_be_bytes());
            header.extend([6, 64]);
            header.extend(&addresses);
            (addresses, header)
        }
    };
    let sum = checksum(&[&addresses, &[0, 6], &length.to_be_bytes(), &segment]);
    segment[16..18].copy_from_slice(&sum);
    packet.extend(segment);
    packet
}

/// The checksum of the internet protocols (RFC 1071). Every part but the last has an even length.
fn checksum(parts: &[&[u8]]) -> [u8; 2] {
    let words = parts.iter().flat_map(|part| part.chunks(2));
    let sum: u64 =
        words.map(|word| u64::from(word[0]) << 8 | u64::from(word.get(1).copied().unwrap_or(0))).sum();
    let folded = (0..4).fold(sum, |sum, _| (sum & 0xffff) + (sum >> 16));
    let [.., high, low] = (!folded).to_be_bytes();
    [high, low]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequence_numbers_and_checksums_are_valid() {
        let (a, b) = ("127.0.0.1:40000".parse().unwrap(), "127.0.0.1:3260".parse().unwrap());
        let mut capture = Capture::default();
        let first = capture.packets(SystemTime::UNIX_EPOCH, a, b, &[7; 48]);
        assert_eq!(first.len(), 16 + 40 + 48);
        let answer = capture.packets(SystemTime::UNIX_EPOCH, b, a, &[8; 51]);
        let numbers = |packet: &[u8]| packet[16 + 24..16 + 32].to_vec();
        assert_eq!(
            (numbers(&first), numbers(&answer)),
            (vec![0, 0, 0, 1, 0, 0, 0, 1], vec![0, 0, 0, 1, 0, 0, 0, 49])
        );
        for packet in [&first[16..], &answer[16..]] {
            assert_eq!(checksum(&[&packet[..20]]), [0, 0], "of the IP header");
            let length = u16::try_from(packet.len() - 20).unwrap().to_be_bytes();
            assert_eq!(
                checksum(&[&packet[12..20], &[0, 6], &length, &packet[20..]]),
                [0, 0],
                "of the segment"
            );
        }
    }

    #[test]
    fn long_pdus_take_several_packets() {
        let (a, b) = ("[::1]:40000".parse().unwrap(), "[::1]:3260".parse().unwrap());
        let all = Capture::default().packets(SystemTime::now(), a, b, &vec![0; SEGMENT + 1]);
        assert_eq!(all.len(), 2 * (16 + 60) + SEGMENT + 1);
    }
}
