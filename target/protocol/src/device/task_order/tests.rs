//! Compares `TaskOrder` with a naive model that follows the text of SAM-5.

use TaskAttribute::{HeadOfQueue, Ordered, Simple};
use proptest::prelude::*;

use super::*;

/// An event in the task set.
#[derive(Clone, Copy, Debug)]
enum Event {
    Comes(u64, TaskAttribute),
    /// The task at this index (modulo the task count) ends or is aborted.
    Ends(usize),
    /// The task at this index starts or stops waiting for data, if it is enabled.
    Awaits(usize, bool),
}

/// A rule to omit, to show that the model detects its absence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fault {
    None,
    OrderedIsSimple,
    HeadIsSimple,
    DataIsForgotten,
}

#[derive(Clone, Copy, Debug)]
struct ModelTask {
    task: TaskId,
    nexus: u64,
    attribute: TaskAttribute,
    dormant: bool,
    awaits: bool,
}

/// The tasks in arrival order.
#[derive(Default)]
struct Model(Vec<ModelTask>);

impl Model {
    /// Whether `b` may not begin before `a` has ended.
    fn waits_for(&self, b: usize, a: usize) -> bool {
        let head = self.0[a].attribute == HeadOfQueue;
        match self.0[b].attribute {
            HeadOfQueue => false,
            Ordered => head || a < b,
            _ => head || (a < b && self.0[a].attribute == Ordered),
        }
    }

    /// Whether `a` is stalled by an initiator that has not sent its data.
    fn stalled(&self, a: usize) -> bool {
        let own = |c: usize| c != a && self.0[c].nexus == self.0[a].nexus;
        self.0[a].awaits
            || self.0[a].dormant
                && (0..self.0.len()).any(|c| own(c) && self.waits_for(a, c) && self.stalled(c))
    }

    fn blocked(&self, b: usize) -> bool {
        (0..self.0.len()).any(|a| {
            a != b && self.waits_for(b, a) && !(self.0[a].nexus != self.0[b].nexus && self.stalled(a))
        })
    }

    fn unblocked(&self) -> Vec<TaskId> {
        (0..self.0.len()).filter(|&b| self.0[b].dormant && !self.blocked(b)).map(|b| self.0[b].task).collect()
    }

    fn turn(&mut self, tasks: &[TaskId]) {
        self.0.iter_mut().filter(|known| tasks.contains(&known.task)).for_each(|known| known.dormant = false);
    }
}

/// Runs the events on both the implementation and the model. The error describes the first divergence.
fn play(events: &[Event], fault: Fault) -> Result<(), String> {
    let (mut order, mut model, mut last) = (TaskOrder::default(), Model::default(), 0);
    for (at, &event) in events.iter().enumerate() {
        let differs = |what: &str, found: String, expected: String| {
            Err(format!("{at}: {event:?}: {what}: {found}, not {expected}"))
        };
        match event {
            Event::Comes(nexus, attribute) => {
                last += 1;
                let task = TaskId(last);
                let given = match (fault, attribute) {
                    (Fault::OrderedIsSimple, Ordered) | (Fault::HeadIsSimple, HeadOfQueue) => Simple,
                    _ => attribute,
                };
                model.0.push(ModelTask { task, nexus, attribute, dormant: true, awaits: false });
                let expected = !model.blocked(model.0.len() - 1);
                let found = order.enter(task, NexusId(nexus), given);
                if found != expected {
                    return differs("turn at once", found.to_string(), expected.to_string());
                }
                if found {
                    model.turn(&[task]);
                }
            }
            Event::Ends(which) if !model.0.is_empty() => {
                let which = which % model.0.len();
                order.leave(model.0.remove(which).task);
            }
            Event::Awaits(which, awaits) if !model.0.is_empty() => {
                let which = which % model.0.len();
                let known = &mut model.0[which];
                if !known.dormant {
                    known.awaits = awaits;
                    order.awaits_initiator(known.task, awaits && fault != Fault::DataIsForgotten);
                }
            }
            Event::Ends(_) | Event::Awaits(..) => {}
        }
        let (found, expected) = (order.enable(), model.unblocked());
        if found != expected {
            return differs("turns", format!("{found:?}"), format!("{expected:?}"));
        }
        model.turn(&found);
        if order.len() != model.0.len() {
            return differs("members", order.len().to_string(), model.0.len().to_string());
        }
    }
    Ok(())
}

fn event() -> impl Strategy<Value = Event> {
    let attribute = prop_oneof![4 => Just(Simple), 2 => Just(Ordered), 1 => Just(HeadOfQueue)];
    prop_oneof![
        4 => (1..4u64, attribute).prop_map(|(nexus, attribute)| Event::Comes(nexus, attribute)),
        3 => (0..16usize).prop_map(Event::Ends),
        2 => ((0..16usize), any::<bool>()).prop_map(|(which, awaits)| Event::Awaits(which, awaits)),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(512))]

    #[test]
    fn task_order_matches_model(events in prop::collection::vec(event(), 1..60)) {
        prop_assert_eq!(play(&events, Fault::None), Ok(()));
    }
}

/// Negative control: the comparison with the model must fail if any one ordering rule is omitted.
#[test]
fn model_check_fails_if_an_ordering_rule_is_omitted() {
    let comes = Event::Comes;
    let scripts: [(Fault, &[Event]); 3] = [
        (Fault::OrderedIsSimple, &[comes(1, Simple), comes(2, Ordered)]),
        (Fault::HeadIsSimple, &[comes(1, Ordered), comes(1, HeadOfQueue)]),
        (Fault::DataIsForgotten, &[comes(1, Ordered), Event::Awaits(0, true), comes(2, Simple)]),
    ];
    for (fault, script) in scripts {
        assert_eq!(play(script, Fault::None), Ok(()), "{fault:?}");
        assert!(play(script, fault).is_err(), "{fault:?}");
    }
}

#[test]
fn basic_queries_and_reservation_commands_bypass_task_ordering() {
    for (opcode, part) in [
        (0x28, true),
        (0x2a, true),
        (0x00, true),
        (0x12, false),
        (0xa0, false),
        (0x03, false),
        (0x5e, false),
        (0x5f, false),
        (0x16, false),
        (0x57, false),
        (0x48, false),
    ] {
        assert_eq!(obeys_ordering(opcode, Simple), part, "{opcode:02x}h");
    }
    assert!(!obeys_ordering(0x28, TaskAttribute::Aca));
    assert!(obeys_ordering(0xee, Ordered), "an unknown command is rejected in order");
}

/// Without the early exit, a task set full of ORDERED tasks would make every completion expensive.
#[test]
fn scan_for_runnable_tasks_stops_at_first_ordered_task() {
    let mut order = TaskOrder::default();
    assert!(order.enter(TaskId(0), NexusId(1), Simple));
    for task in 1..200_000 {
        assert!(!order.enter(TaskId(task), NexusId(1), Ordered));
    }
    for task in 0..199_999 {
        order.leave(TaskId(task));
        assert_eq!(order.enable(), [TaskId(task + 1)]);
    }
}
