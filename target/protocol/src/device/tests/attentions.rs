//! How commands report and clear unit attentions (SAM-5 §5.14).

use super::*;

const REQUEST_SENSE: [u8; 6] = [0x03, 0, 0, 0, 0xff, 0];

#[test]
fn new_nexus_gets_one_power_on_unit_attention() {
    let mut bench = Bench::new();
    bench.unit.attach(NexusId(2), nexus(2));
    assert_eq!(bench.take_attentions(2), [Asc::POWER_ON_RESET]);
    assert_eq!(bench.take_attentions(2), []);
}

#[test]
fn inquiry_and_report_luns_leave_unit_attention_pending() {
    let mut bench = Bench::new();
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
    good(bench.run(&[0x12, 0, 0, 0, 0xff, 0]));
    good(bench.run(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0, 0]));
    assert_eq!(sense(bench.run(&[0x12, 0, 1, 0, 0xff, 0])).asc, Asc::INVALID_FIELD_IN_CDB);
    assert_eq!(bench.take_attentions(1), [Asc::CAPACITY_DATA_CHANGED]);
}

#[test]
fn request_sense_reports_and_clears_attention() {
    let mut bench = Bench::new();
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
    let data = good(bench.run(&REQUEST_SENSE));
    assert_eq!(Sense::decode(&data), Some(Sense::unit_attention(Asc::CAPACITY_DATA_CHANGED)));
    let data = good(bench.run(&REQUEST_SENSE));
    assert_eq!(Sense::decode(&data).unwrap().key, SenseKey::NoSense);
}

#[test]
fn malformed_request_sense_leaves_unit_attention_pending() {
    let mut bench = Bench::new();
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
    assert_eq!(sense(bench.run(&[0x03, 2, 0, 0, 0xff, 0])).asc, Asc::INVALID_FIELD_IN_CDB);
    assert_eq!(bench.take_attentions(1), [Asc::CAPACITY_DATA_CHANGED]);
}

#[test]
fn report_luns_clears_only_luns_changed_unit_attention() {
    let mut bench = Bench::new();
    bench.unit.establish_unit_attention(Asc::REPORTED_LUNS_CHANGED, None);
    bench.unit.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
    good(bench.run(&[0xa0, 0, 0, 0, 0, 0, 0, 0, 0, 0xff, 0, 0]));
    assert_eq!(bench.take_attentions(1), [Asc::MODE_PARAMETERS_CHANGED]);
}

#[test]
fn unit_attention_takes_precedence_over_cdb_errors() {
    let mut bench = Bench::new();
    for cdb in [[0xee; 16], read_cdb(Form::Ten, u32::MAX.into(), 1)] {
        bench.unit.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
        assert_eq!(sense(bench.run(&cdb)), Sense::unit_attention(Asc::MODE_PARAMETERS_CHANGED));
        assert_ne!(sense(bench.run(&cdb)).key, SenseKey::UnitAttention);
    }
}

#[test]
fn unit_attention_skips_the_originating_nexus() {
    let mut bench = Bench::new();
    bench.attach(2);
    bench.unit.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, Some(NexusId(1)));
    assert_eq!(bench.take_attentions(1), []);
    assert_eq!(bench.take_attentions(2), [Asc::MODE_PARAMETERS_CHANGED]);
}

#[test]
fn pending_unit_attentions_survive_relogin() {
    let mut bench = Bench::new();
    bench.attach(2);
    bench.unit.detach(NexusId(2));
    bench.unit.establish_unit_attention(Asc::CAPACITY_DATA_CHANGED, None);
    bench.unit.attach(NexusId(9), nexus(2));
    assert_eq!(bench.take_attentions(9), [Asc::NEXUS_LOSS, Asc::CAPACITY_DATA_CHANGED]);
}

#[test]
fn every_reset_type_raises_unit_attention_for_all_nexuses() {
    for (kind, asc) in [
        (Reset::LogicalUnit, Asc::BUS_DEVICE_RESET),
        (Reset::TargetWarm, Asc::SCSI_BUS_RESET),
        (Reset::TargetCold, Asc::POWER_ON_RESET),
    ] {
        let mut bench = Bench::new();
        bench.attach(2);
        bench.unit.reset(kind, NexusId(1));
        assert_eq!((bench.take_attentions(1), bench.take_attentions(2)), (vec![asc], vec![asc]));
    }
}

#[test]
fn unit_attention_is_repeated_for_commands_already_in_flight() {
    let mut bench = Bench::new();
    bench.unit.establish_unit_attention(Asc::REPORTED_LUNS_CHANGED, None);
    bench.unit.establish_unit_attention(Asc::MODE_PARAMETERS_CHANGED, None);
    let reported = |bench: &mut Bench, task, knows_unit| match bench.unit.begin(Command {
        nexus: NexusId(1),
        task: TaskId(task),
        cdb: &read_cdb(Form::Ten, 0, 1),
        attribute: TaskAttribute::Simple,
        expected_in: 512,
        expected_out: 0,
        knows_unit,
        now_ms: NOW_MS,
        luns: &[],
    }) {
        Step::Done(completion) => Some(sense(completion).asc),
        _ => None,
    };
    assert_eq!(reported(&mut bench, 100, true), Some(Asc::REPORTED_LUNS_CHANGED));
    assert_eq!(reported(&mut bench, 101, false), Some(Asc::REPORTED_LUNS_CHANGED));
    assert_eq!(reported(&mut bench, 102, true), Some(Asc::MODE_PARAMETERS_CHANGED));
    assert_eq!(reported(&mut bench, 103, true), None);
}
