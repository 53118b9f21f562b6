//! Decodes REPORT TARGET PORT GROUPS parameter data (SPC-4 §6.37).

use super::bytes::{u8_at, u16_at, u32_at};

/// ASYMMETRIC ACCESS STATE (SPC-4 table 313).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AccessState {
    /// 0h: active/optimized.
    Optimized,
    /// 1h: active/non-optimized.
    NonOptimized,
    /// 2h: standby.
    Standby,
    /// 3h: unavailable.
    Unavailable,
    /// 4h: logical block dependent.
    LogicalBlockDependent,
    /// Eh: offline.
    Offline,
    /// Fh: transitioning between states.
    Transitioning,
    /// A state that later standards may define.
    Other(u8),
}

/// A target port group descriptor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct TargetPortGroup {
    /// PREF: this is a preferred group.
    pub preferred: bool,
    /// Its state.
    pub state: AccessState,
    /// TARGET PORT GROUP.
    pub group: u16,
    /// RELATIVE TARGET PORT IDENTIFIER of each of its ports.
    pub ports: Vec<u16>,
}

/// Decodes parameter data in the "length only" header format. `None` if it is truncated.
#[must_use]
pub fn decode(data: &[u8]) -> Option<Vec<TargetPortGroup>> {
    let len = usize::try_from(u32_at(data, 0)?).ok()?;
    let mut rest = data.get(4..)?.get(..len)?;
    let mut groups = Vec::new();
    while !rest.is_empty() {
        let ports = usize::from(u8_at(rest, 7)?);
        let (descriptor, after) = rest.split_at_checked(8 + 4 * ports)?;
        let first = u8_at(descriptor, 0)?;
        groups.push(TargetPortGroup {
            preferred: first & 0x80 != 0,
            state: match first & 0x0f {
                0 => AccessState::Optimized,
                1 => AccessState::NonOptimized,
                2 => AccessState::Standby,
                3 => AccessState::Unavailable,
                4 => AccessState::LogicalBlockDependent,
                0xe => AccessState::Offline,
                0xf => AccessState::Transitioning,
                other => AccessState::Other(other),
            },
            group: u16_at(descriptor, 2)?,
            ports: (0..ports).map(|port| u16_at(descriptor, 10 + 4 * port)).collect::<Option<_>>()?,
        });
        rest = after;
    }
    Some(groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_groups_and_rejects_truncated_data() {
        let data = [
            &[0, 0, 0, 28][..],
            &[0x80, 0xff, 0, 1, 0, 0, 0, 2, 0, 0, 0, 1, 0, 0, 0, 2],
            &[0x02, 0xff, 1, 0, 0, 0, 0, 1, 0, 0, 2, 1],
        ]
        .concat();
        let groups = decode(&data).unwrap();
        let first =
            TargetPortGroup { preferred: true, state: AccessState::Optimized, group: 1, ports: vec![1, 2] };
        let second =
            TargetPortGroup { preferred: false, state: AccessState::Standby, group: 256, ports: vec![513] };
        assert_eq!(groups, [first, second]);
        for len in 0..data.len() {
            assert_eq!(decode(&data[..len]), None, "{len}");
        }
        assert_eq!(decode(&[0, 0, 0, 0]), Some(vec![]));
    }
}
