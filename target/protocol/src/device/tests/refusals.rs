//! Checks the exact sense data for every invalid CDB bit and parameter list.
//!
//! For each command, [`rows`] lists the fields that accept any value and gives an invalid value for every
//! other field. A bit of the usage map that is in neither list fails the test, and a command without a row
//! does not compile. A rejected command must do no I/O and leave the medium, the LUN state and the
//! reservations unchanged.

mod blocks;
mod copies;
mod lists;
mod queries;
mod reservations;
mod rows;

use lunkeep_common::scsi::opcode_table::{MediumAccess, Operation, OperationInfo, TABLE};

use super::*;

/// Size of the test medium in blocks.
const SMALL: u64 = 64;
/// The test LUN's command limits. `DESCRIPTORS_MAX` counts UNMAP descriptors; the others count blocks.
const TRANSFER_MAX: u32 = 16;
const WRITE_SAME_MAX: u32 = 32;
const COMPARE_MAX: u8 = 4;
const UNMAP_MAX: u32 = 48;
const DESCRIPTORS_MAX: u32 = 2;
/// The reservation keys of the sender and of the other nexus.
const KEY: u64 = 0x11;
const OTHER_KEY: u64 = 0x22;

/// An invalid command and its expected sense data.
struct Case {
    what: String,
    cdb: Vec<u8>,
    data: Vec<u8>,
    /// Whether to run the case on a LUN that is neither thin nor removable.
    plain_unit: bool,
    expected: Sense,
}

/// The cases for one command.
struct Row {
    /// A valid CDB.
    cdb: Vec<u8>,
    data: Vec<u8>,
    /// Fields that accept any value: offset, length and bit mask.
    free: Vec<(usize, usize, u8)>,
    /// Other valid forms of the command: description, CDB and data-out.
    accepted: Vec<(String, Vec<u8>, Vec<u8>)>,
    cases: Vec<Case>,
}

impl Row {
    /// Starts from a valid command, given its nonzero CDB bytes and its data-out.
    fn new(operation: Operation, patches: &[(usize, &[u8])], data: Vec<u8>) -> Self {
        let info = operation.info();
        let mut cdb = vec![0; info.usage.len()];
        cdb[0] = info.opcode;
        cdb[1] = info.service_action.unwrap_or(0);
        Self { cdb: patched(&cdb, patches), data, free: Vec::new(), accepted: Vec::new(), cases: Vec::new() }
    }

    /// Declares that the CDB bits in `mask` accept any value, in each of the `len` bytes from offset `byte`.
    fn free(mut self, byte: usize, len: usize, mask: u8) -> Self {
        self.free.push((byte, len, mask));
        self
    }

    /// Adds a case with an invalid CDB field.
    fn refuse(self, what: &str, patches: &[(usize, &[u8])], expected: Sense) -> Self {
        let data = self.data.clone();
        self.refuse_with(what, patches, data, expected)
    }

    /// Adds a case with an invalid parameter list, or data that does not match the CDB.
    fn refuse_with(mut self, what: &str, patches: &[(usize, &[u8])], data: Vec<u8>, expected: Sense) -> Self {
        let cdb = patched(&self.cdb, patches);
        self.cases.push(Case { what: what.to_owned(), cdb, data, plain_unit: false, expected });
        self
    }

    /// Adds a case that must be rejected on a LUN that is neither thin nor removable.
    fn refuse_on_plain_unit(mut self, what: &str, patches: &[(usize, &[u8])], expected: Sense) -> Self {
        let (cdb, data) = (patched(&self.cdb, patches), self.data.clone());
        self.cases.push(Case { what: what.to_owned(), cdb, data, plain_unit: true, expected });
        self
    }

    /// Adds a valid boundary case.
    fn accept(mut self, what: &str, patches: &[(usize, &[u8])], data: Vec<u8>) -> Self {
        let cdb = patched(&self.cdb, patches);
        self.accepted.push((what.to_owned(), cdb, data));
        self
    }
}

fn patched(cdb: &[u8], patches: &[(usize, &[u8])]) -> Vec<u8> {
    let mut cdb = cdb.to_vec();
    for &(at, bytes) in patches {
        cdb[at..at + bytes.len()].copy_from_slice(bytes);
    }
    cdb
}

const fn length_error() -> Sense {
    illegal(Asc::PARAMETER_LIST_LENGTH_ERROR)
}

const fn in_cdb(byte: u16, bit: Option<u8>) -> Sense {
    Sense::invalid_field_in_cdb(byte, bit)
}

const fn in_list(byte: u16, bit: Option<u8>) -> Sense {
    Sense::invalid_field_in_parameter_list(byte, bit)
}

/// Creates a small LUN, filled with a pattern, in a state that accepts `operation`.
fn bench(operation: Operation, plain_unit: bool) -> Bench {
    let mut bench = Bench::with(|config| {
        config.medium.size = SMALL * 512;
        config.medium.thin = !plain_unit;
        config.removable = !plain_unit;
        config.commands = CommandLimits {
            transfer: TRANSFER_MAX * 512,
            write_same: WRITE_SAME_MAX * 512,
            compare_and_write: COMPARE_MAX,
            unmap_blocks: UNMAP_MAX,
            unmap_descriptors: DESCRIPTORS_MAX,
        };
    });
    bench.medium = pattern(bench.medium.len());
    reservations::prepare(&mut bench, operation);
    copies::prepare(&mut bench, operation);
    bench.ops.clear();
    bench
}

/// The state that a rejected command must not change.
fn everything(bench: &Bench) -> (Vec<u8>, String) {
    let unit = &bench.unit;
    (bench.medium.clone(), format!("{:?} {:?} {:?}", unit.state, unit.reservations, unit.attentions))
}

#[track_caller]
fn assert_refused(bench: &mut Bench, (cdb, data): (&[u8], &[u8]), expected: &Sense, what: &str) {
    let before = everything(bench);
    assert_eq!(sense(bench.run_out(cdb, data)), *expected, "{what}: {cdb:02x?}");
    assert!(everything(bench) == before, "{what} changed something: {cdb:02x?}");
    assert_eq!((&bench.ops[..], bench.unit.task_count()), (&[][..], 0), "{what}: {cdb:02x?}");
}

/// Whether the target evaluates this CDB bit, apart from the opcode and service action.
fn is_evaluated(info: &OperationInfo, byte: usize, bit: u8) -> bool {
    info.usage[byte] >> bit & 1 != 0 && !is_service_action(info, byte, bit)
}

fn is_service_action(info: &OperationInfo, byte: usize, bit: u8) -> bool {
    byte == 1 && bit < 5 && info.service_action.is_some()
}

#[test]
fn invalid_commands_fail_without_side_effects() {
    for info in TABLE {
        let row = rows::row(info.operation);
        let mut benches = [bench(info.operation, false), bench(info.operation, true)];
        for Case { what, cdb, data, plain_unit, expected } in &row.cases {
            let bench = &mut benches[usize::from(*plain_unit)];
            assert_refused(bench, (cdb, data), expected, &format!("{}: {what}", info.name));
        }
    }
}

#[test]
fn valid_variants_of_every_command_are_accepted() {
    for info in TABLE {
        let row = rows::row(info.operation);
        let whole = [("unmodified command".to_owned(), row.cdb.clone(), row.data.clone())];
        for (what, cdb, data) in whole.iter().chain(&row.accepted) {
            let completion = bench(info.operation, false).run_out(cdb, data);
            assert_eq!(completion.sense, None, "{}: {what}: {cdb:02x?}", info.name);
            let good = [Status::Good, Status::ConditionMet].contains(&completion.status);
            assert!(good, "{}: {what}: {:?}", info.name, completion.status);
        }
        for &(byte, len, mask) in &row.free {
            for value in [0, mask] {
                let cdb = patched(&row.cdb, &[(byte, &vec![value | (row.cdb[byte] & !mask); len])]);
                let completion = bench(info.operation, false).run_out(&cdb, &row.data);
                assert_eq!(completion.sense, None, "{} byte {byte}: {cdb:02x?}", info.name);
            }
        }
    }
}

#[test]
fn every_bit_in_cdb_usage_map_is_covered_by_a_test_case() {
    for info in TABLE {
        let row = rows::row(info.operation);
        for byte in 1..info.usage.len() {
            for bit in (0..8).filter(|&bit| is_evaluated(info, byte, bit)) {
                let free = row
                    .free
                    .iter()
                    .any(|&(at, len, mask)| (at..at + len).contains(&byte) && mask >> bit & 1 != 0);
                let tried = row.cases.iter().any(|case| (case.cdb[byte] ^ row.cdb[byte]) >> bit & 1 != 0);
                assert!(free || tried, "{} has no case for byte {byte} bit {bit}", info.name);
            }
        }
    }
}

#[test]
fn unsupported_cdb_bits_are_rejected_or_ignored_per_opcode_table() {
    for info in TABLE {
        let row = rows::row(info.operation);
        let mut bench_of_refused = bench(info.operation, false);
        for byte in 1..info.usage.len() {
            for bit in (0..8).filter(|&bit| !is_evaluated(info, byte, bit)) {
                let mut cdb = row.cdb.clone();
                cdb[byte] ^= 1 << bit;
                let what = format!("{} byte {byte} bit {bit}", info.name);
                if is_service_action(info, byte, bit) {
                    continue;
                } else if info.ignored.iter().any(|&(at, mask)| at == byte && mask >> bit & 1 != 0) {
                    let completion = bench(info.operation, false).run_out(&cdb, &row.data);
                    assert_eq!(completion.sense, None, "{what} must be ignored");
                } else {
                    let (at, most_significant) = info.pointer(byte, bit);
                    let expected = in_cdb(at, most_significant);
                    assert_refused(&mut bench_of_refused, (&cdb, &row.data), &expected, &what);
                }
            }
        }
    }
}

#[test]
fn truncated_cdbs_fail_without_side_effects() {
    for info in TABLE {
        let row = rows::row(info.operation);
        let mut bench = bench(info.operation, false);
        for len in 2..row.cdb.len() {
            let before = everything(&bench);
            let step = bench.unit.begin(Command {
                nexus: bench.nexus,
                task: TaskId(u64::MAX),
                cdb: &row.cdb[..len],
                attribute: TaskAttribute::Simple,
                expected_in: u32::MAX,
                expected_out: 0,
                knows_unit: true,
                now_ms: NOW_MS,
                luns: &[],
            });
            let Step::Done(completion) = step else { panic!("{}: {step:?}", info.name) };
            assert_eq!(sense(completion), illegal(Asc::INVALID_FIELD_IN_CDB), "{} cut to {len}", info.name);
            assert!(everything(&bench) == before, "{} cut to {len} changed something", info.name);
        }
    }
}

/// Runs `happens` while a command waits for its data-out, and returns the command's completion. Returns
/// `None` if the command has no data-out.
fn overtaken(operation: Operation, happens: impl FnOnce(&mut Bench)) -> Option<Completion> {
    let (row, mut bench) = (rows::row(operation), bench(operation, false));
    let (task, Step::DataOut(_)) = bench.begin(&row.cdb, row.data.len()) else { return None };
    happens(&mut bench);
    let before = everything(&bench);
    match bench.unit.data_out(task, vec![row.data.into()]) {
        Step::Done(completion) => {
            let refused = completion.status != Status::Good;
            assert!(!refused || everything(&bench) == before, "{operation:?} changed something");
            Some(completion)
        }
        _ => Some(Completion::good()),
    }
}

#[test]
fn command_fails_if_medium_is_sanitized_or_ejected_during_data_out() {
    let mut with_data = 0;
    // Skip REPLACE LOST RESERVATION: it needs a LUN with lost reservations, and such a LUN rejects SANITIZE.
    let lost = Operation::PersistentReserveOutReplaceLostReservation;
    for info in TABLE.iter().filter(|info| info.operation != lost) {
        let erased = overtaken(info.operation, |bench| {
            // Try SANITIZE from each nexus in turn, because a reservation may exclude one of them.
            let begins = |nexus| {
                matches!(bench.begin_as(nexus, &[0x48, 2, 0, 0, 0, 0, 0, 0, 0, 0], 0).1, Step::Erase(_))
            };
            assert!((1..=2).any(begins), "{}", info.name);
        });
        let Some(erased) = erased else { continue };
        with_data += 1;
        assert_eq!(sense(erased).asc, Asc::SANITIZE_IN_PROGRESS, "{}", info.name);
        let ejected = overtaken(info.operation, |bench| bench.unit.eject(true).unwrap()).unwrap();
        let asc = ejected.sense.map(|sense| sense.asc);
        let expected = (info.access != MediumAccess::None).then_some(Asc::MEDIUM_NOT_PRESENT);
        assert_eq!(asc, expected, "{}", info.name);
    }
    assert!(with_data > 20, "{with_data}");
}

/// Checks that comparing the results of `everything` detects a modified medium.
#[test]
#[should_panic(expected = "changed something")]
fn side_effect_check_detects_modified_medium() {
    let mut bench = bench(Operation::Write10, false);
    let before = everything(&bench);
    bench.medium[512] ^= 1;
    assert!(everything(&bench) == before, "changed something");
}
