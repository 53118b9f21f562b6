//! A linearizability checker for concurrent reservation commands (Wing and Gong).

use std::collections::HashSet;

use super::rules::{Model, ModelCommand, Verdict};

/// The model's state and PRGENERATION.
pub(crate) type State = (Model, u32);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Outcome {
    Good,
    Conflict,
    Check(u16),
    /// The command failed, and changed nothing.
    Failed,
    /// The command was aborted, so its effect is unknown.
    Unknown,
}

#[derive(Clone, Debug)]
pub(crate) struct Call {
    pub(crate) ask: ModelCommand,
    pub(crate) sent: usize,
    /// The time and outcome of the response, if there was one.
    pub(crate) answered: Option<(usize, Outcome)>,
}

/// Whether the calls are linearizable: some order that respects real time leads the model from `start` to
/// `last` and produces every response.
pub(crate) fn is_linearizable(start: &State, calls: &[Call], last: &State) -> bool {
    assert!(calls.len() <= 128, "too many calls for a 128-bit mask");
    search(calls, 0, start, last, &mut HashSet::new())
}

fn search(calls: &[Call], done: u128, now: &State, last: &State, dead: &mut HashSet<(u128, State)>) -> bool {
    if done.count_ones() as usize == calls.len() {
        return now == last;
    }
    if !dead.insert((done, now.clone())) {
        return false;
    }
    let open = |at: usize| done & (1 << at) == 0;
    let answers = calls.iter().enumerate().filter(|(at, _)| open(*at)).filter_map(|(_, call)| call.answered);
    let first_answer = answers.map(|(time, _)| time).min().unwrap_or(usize::MAX);
    for (at, call) in calls.iter().enumerate() {
        if !open(at) || call.sent > first_answer {
            continue;
        }
        let done = done | (1 << at);
        let outcome = call.answered.map_or(Outcome::Unknown, |(_, outcome)| outcome);
        if matches!(outcome, Outcome::Failed | Outcome::Unknown) && search(calls, done, now, last, dead) {
            return true;
        }
        let next = match (now.0.answer(call.ask), outcome) {
            (Verdict::Good(effects), Outcome::Good | Outcome::Unknown) => {
                (effects.next, now.1 + u32::from(effects.counts))
            }
            (Verdict::Conflict, Outcome::Conflict) => now.clone(),
            (Verdict::Check(code), Outcome::Check(attentions)) if code == attentions => now.clone(),
            _ => continue,
        };
        if search(calls, done, &next, last, dead) {
            return true;
        }
    }
    false
}
