//! Relative target port identifiers: one number per target port of the server, stored with every LUN that the
//! port exports.
//!
//! READ FULL STATUS and REGISTER AND MOVE name a target port by this number alone (SPC-4 §6.15.5, §6.16.4).
//! If several targets or portal groups export one LUN, their ports therefore need different numbers, and a
//! number must not be reassigned while registrations refer to it.
//!
//! A new port gets its portal group tag if that number is free, so with a single target the two are equal.
//! The number of a port that is no longer served stays reserved while any LUN has it stored.

use std::collections::{BTreeMap, BTreeSet};

use lunkeep_common::name::{IscsiName, PortalGroupTag, TargetPort};
use serde::{Deserialize, Serialize};

use super::record;

/// A target port and its number.
type Numbered = (TargetPort, u16);

/// A unique relative target port identifier for each target port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PortNumbers(BTreeMap<TargetPort, u16>);

/// There are more target ports than relative target port identifiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "there are more than 65535 target ports (targets times portal groups), including previously served ones: serve \
     fewer targets or portal groups"
)]
pub struct TooManyPorts;

impl PortNumbers {
    /// The number of a port, 1 to 65535.
    #[must_use]
    pub fn of(&self, port: &TargetPort) -> Option<u16> {
        self.0.get(port).copied()
    }

    /// All ports with their numbers, sorted by port.
    pub fn iter(&self) -> impl Iterator<Item = (&TargetPort, u16)> {
        self.0.iter().map(|(port, number)| (port, *number))
    }

    /// Adds previously assigned identifiers. An entry is skipped if its port already has an identifier or its
    /// identifier is taken, so combining LUNs from different servers may renumber ports.
    pub fn adopt(&mut self, known: impl IntoIterator<Item = Numbered>) {
        let mut taken: BTreeSet<u16> = self.0.values().copied().collect();
        for (port, number) in known {
            if number != 0 && !self.0.contains_key(&port) && taken.insert(number) {
                self.0.insert(port, number);
            }
        }
    }

    /// Assigns a number to each port that has none: its portal group tag if free, otherwise the lowest free
    /// number.
    ///
    /// # Errors
    /// [`TooManyPorts`] if the numbers run out. Some ports then have none.
    pub fn assign(&mut self, ports: impl IntoIterator<Item = TargetPort>) -> Result<(), TooManyPorts> {
        let mut taken: BTreeSet<u16> = self.0.values().copied().collect();
        let mut lowest = 1..=u16::MAX;
        for port in ports {
            if self.0.contains_key(&port) {
                continue;
            }
            let tag = Some(port.portal_group.0).filter(|tag| *tag != 0 && !taken.contains(tag));
            let number = tag.or_else(|| lowest.find(|number| !taken.contains(number))).ok_or(TooManyPorts)?;
            taken.insert(number);
            self.0.insert(port, number);
        }
        Ok(())
    }

    /// Returns only the entries for `ports`.
    #[must_use]
    pub fn only(&self, ports: &BTreeSet<TargetPort>) -> Self {
        let kept = self.0.iter().filter(|(port, _)| ports.contains(port));
        Self(kept.map(|(port, number)| (port.clone(), *number)).collect())
    }
}

/// The ports of one LUN, stored in `ports.json` in its state directory.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct KeptPorts {
    ports: Vec<KeptPort>,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct KeptPort {
    target: String,
    portal_group: u16,
    relative_target_port: u16,
}

impl record::Record for KeptPorts {
    const KIND: &'static str = "target ports";
    const VERSION: u32 = 1;
}

impl KeptPorts {
    pub(super) fn new(numbers: &PortNumbers) -> Self {
        let kept = numbers.iter().map(|(port, number)| KeptPort {
            target: port.name.to_string(),
            portal_group: port.portal_group.0,
            relative_target_port: number,
        });
        Self { ports: kept.collect() }
    }

    /// Converts the record, rejecting invalid names and duplicates even though its checksum was valid.
    pub(super) fn numbers(&self) -> Result<PortNumbers, String> {
        let mut numbers = PortNumbers::default();
        for kept in &self.ports {
            let name =
                IscsiName::foreign(&kept.target).map_err(|error| format!("{:?}: {error}", kept.target))?;
            let port = TargetPort { name, portal_group: PortalGroupTag(kept.portal_group) };
            numbers.adopt([(port.clone(), kept.relative_target_port)]);
            if numbers.of(&port) != Some(kept.relative_target_port) {
                return Err(format!("{} and portal group {} appear twice", kept.target, kept.portal_group));
            }
        }
        if numbers.0.len() != self.ports.len() {
            return Err("a target port appears twice".into());
        }
        Ok(numbers)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: &str, group: u16) -> TargetPort {
        let name = format!("iqn.2026-11.org.example:{name}").parse().unwrap();
        TargetPort { name, portal_group: PortalGroupTag(group) }
    }

    fn numbers(numbers: &PortNumbers) -> Vec<u16> {
        numbers.iter().map(|(_, number)| number).collect()
    }

    #[test]
    fn relative_port_identifier_defaults_to_portal_group_tag() {
        let mut all = PortNumbers::default();
        let ports = [port("a", 1), port("a", 7), port("b", 1), port("b", 7)];
        all.assign(ports.clone()).unwrap();
        assert_eq!(numbers(&all), [1, 7, 2, 3]);
        all.assign(ports).unwrap();
        assert_eq!(numbers(&all), [1, 7, 2, 3]);
    }

    #[test]
    fn relative_port_identifiers_are_not_reused() {
        let mut all = PortNumbers::default();
        all.adopt([(port("b", 1), 1), (port("gone", 1), 2)]);
        all.adopt([(port("b", 1), 9), (port("c", 1), 1), (port("d", 1), 0)]);
        all.assign([port("a", 1), port("b", 1), port("c", 2)]).unwrap();
        assert_eq!(all.of(&port("b", 1)), Some(1));
        assert_eq!((all.of(&port("a", 1)), all.of(&port("c", 2))), (Some(3), Some(4)));
        assert_eq!((all.of(&port("c", 1)), all.of(&port("d", 1))), (None, None));
    }

    #[test]
    fn assigning_more_than_65535_port_identifiers_fails() {
        let mut all = PortNumbers::default();
        all.assign((1..=u16::MAX).map(|group| port("a", group))).unwrap();
        assert_eq!(all.of(&port("a", u16::MAX)), Some(u16::MAX));
        assert_eq!(all.assign([port("b", 1)]), Err(TooManyPorts));
    }

    #[test]
    fn stored_ports_are_validated() {
        let mut all = PortNumbers::default();
        all.assign([port("a", 1), port("b", 1)]).unwrap();
        let kept = KeptPorts::new(&all);
        assert_eq!(kept.numbers(), Ok(all));
        for (group, relative) in [(1, 1), (2, 1), (1, 9), (2, 0)] {
            let mut twice = kept.clone();
            let target = twice.ports[0].target.clone();
            twice.ports.push(KeptPort { target, portal_group: group, relative_target_port: relative });
            assert!(twice.numbers().is_err(), "{group} {relative}");
        }
    }
}
