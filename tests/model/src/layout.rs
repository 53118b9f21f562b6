//! Models where the claim record is stored. Covers CLEAR, LUN growth, content replacement, layout migration,
//! and nodes that run version 0.1.0.
//!
//! The LUN is an array of 1 MiB units, and a claim is one atomic step, whose internals [`crate::claim`]
//! checks. Like LUKS, the user's volume does not record its size. A node of release 0.1.0 is assumed to be
//! used as its manual says: it claims an unclaimed LUN only if the last MiB is free.

use stateright::{Model, Property};

/// The claim record never overwrites the user's volume, and the whole volume is accessible under a claim.
pub const VOLUME_INTACT: &str = "the volume is intact";
/// Each claim by a node of the current release has a higher epoch than the previous claim.
pub const EPOCHS_INCREASE: &str = "epochs increase";
/// If the LUN's reservation keys indicate the last-MiB layout, a new claim uses that layout too, unless it
/// explicitly migrates the LUN.
pub const SIZE_KEPT: &str = "an existing LUN keeps its size";

const RELEASED: usize = 0;
const NODES: usize = 3;
const SIZE_MAX: usize = 3;
const EPOCH_MAX: u8 = 4;

/// The safeguards. [`Layouts::BASE`] has them all.
#[derive(Clone, Copy, Debug)]
#[expect(clippy::struct_excessive_bools, reason = "each is one safeguard, to be taken away alone")]
pub struct Layouts {
    /// A claim rereads the capacity instead of using the one from its login.
    pub rereads_capacity: bool,
    /// Ignore a claim record found in the last MiB if that MiB may hold user data and no reservation key
    /// indicates the last-MiB layout.
    pub distrusts_leftovers: bool,
    /// The target stores the claim's epoch in a metadata area outside the LUN's data.
    pub metadata_area: bool,
    /// The target rejects nodes of release 0.1.0 on a whole-disk LUN.
    pub rejects_released: bool,
    /// If the LUN has the last-MiB layout, the target refuses to grow it while any node is logged in.
    pub refuses_growth: bool,
    /// A claim uses the layout encoded in the existing reservation keys.
    pub follows_keys: bool,
}

impl Layouts {
    /// The protocol as it is implemented.
    pub const BASE: Self = Self {
        rereads_capacity: true,
        distrusts_leftovers: true,
        metadata_area: true,
        rejects_released: true,
        refuses_growth: true,
        follows_keys: true,
    };

    fn claim(&self, state: &mut State, node: usize, migrate: bool) -> Option<()> {
        let size = if node != RELEASED && self.rereads_capacity { state.size } else { state.seen[node] };
        let (last, keys) = (size - 1, state.holder.map(|holder| holder.whole_disk));
        let marked_whole = state.area.is_some_and(|(_, whole_disk)| whole_disk);
        let whole_disk = if node == RELEASED {
            let careless = keys.is_none() && !marked_whole && state.volume > last;
            if careless || (marked_whole && self.rejects_released) {
                return None;
            }
            false
        } else {
            let trusted = state.records[last].is_some() && (state.volume == 0 || !self.distrusts_leftovers);
            migrate || keys.filter(|_| self.follows_keys).unwrap_or(marked_whole || !trusted)
        };
        let floors = [
            state.holder.map(|holder| holder.epoch),
            state.records[last],
            state.area.filter(|_| node != RELEASED && self.metadata_area).map(|(epoch, _)| epoch),
        ];
        let epoch = floors.into_iter().flatten().max().unwrap_or(0) + 1;
        if epoch > EPOCH_MAX {
            return None;
        }
        if node != RELEASED {
            state.epoch_reused |= epoch <= state.granted;
            state.size_changed |= keys == Some(false) && whole_disk && !migrate;
            (state.granted, state.area) = (epoch, Some((epoch, whole_disk)));
        }
        if !whole_disk {
            state.volume_damaged |= state.volume > last;
            state.records[last] = Some(epoch);
        }
        state.holder = Some(Holder { epoch, whole_disk, last });
        Some(())
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
struct Holder {
    epoch: u8,
    whole_disk: bool,
    /// The index of the MiB that is hidden from the user under the last-MiB layout.
    last: usize,
}

/// The LUN, its target and the nodes' cached state.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub struct State {
    size: usize,
    /// The LUN size that each node read at login.
    seen: [usize; NODES],
    /// For each MiB, the epoch of the claim record stored there, if any.
    records: [Option<u8>; SIZE_MAX],
    /// The size of the user's volume in MiB. Creating the volume leaves old claim records in place.
    volume: usize,
    holder: Option<Holder>,
    /// The epoch and the whole-disk flag in the metadata area.
    area: Option<(u8, bool)>,
    granted: u8,
    volume_damaged: bool,
    epoch_reused: bool,
    size_changed: bool,
}

/// A state transition. The numbers are nodes, and node 0 runs release 0.1.0.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[expect(missing_docs, reason = "the names say it")]
pub enum Action {
    Claim(usize),
    Migrate(usize),
    Login(usize),
    CreateVolume,
    OverwriteVolume,
    Clear,
    Grow,
    ReplaceContent,
}

impl Model for Layouts {
    type State = State;
    type Action = Action;

    fn init_states(&self) -> Vec<State> {
        vec![State { size: 2, seen: [2; NODES], ..State::default() }]
    }

    fn actions(&self, _: &State, actions: &mut Vec<Action>) {
        actions.extend((0..NODES).flat_map(|node| [Action::Claim(node), Action::Login(node)]));
        actions.extend([Action::Migrate(1), Action::CreateVolume, Action::OverwriteVolume]);
        actions.extend([Action::Clear, Action::Grow, Action::ReplaceContent]);
    }

    fn next_state(&self, last: &State, action: Action) -> Option<State> {
        let mut next = last.clone();
        let hidden = next.holder.filter(|holder| !holder.whole_disk).map(|holder| holder.last);
        match action {
            Action::Claim(node) => self.claim(&mut next, node, false)?,
            Action::Migrate(node) => self.claim(&mut next, node, true)?,
            Action::Login(node) => next.seen[node] = next.size,
            Action::CreateVolume => next.volume = hidden.unwrap_or(next.size),
            Action::OverwriteVolume => next.records[..next.volume].fill(None),
            Action::Clear => next.holder = None,
            Action::Grow if next.size == SIZE_MAX => return None,
            Action::Grow => {
                next.size += 1;
                // The 0.1.0 node learns the new size at once in these cases: either it was logged out during
                // the resize, or the user restarts it, as the 0.1.0 manual requires.
                if hidden.is_none() || self.refuses_growth {
                    next.seen[RELEASED] = next.size;
                }
            }
            Action::ReplaceContent => (next.records, next.volume) = ([None; SIZE_MAX], 0),
        }
        Some(next)
    }

    fn properties(&self) -> Vec<Property<Self>> {
        vec![
            Property::always(VOLUME_INTACT, |_, state: &State| !state.volume_damaged),
            Property::always(EPOCHS_INCREASE, |_, state: &State| !state.epoch_reused),
            Property::always(SIZE_KEPT, |_, state: &State| !state.size_changed),
            Property::sometimes("a volume fills a grown LUN under a claim", |_, state: &State| {
                state.volume == SIZE_MAX && state.holder.is_some()
            }),
            Property::sometimes("a current node uses the last MiB", |_, state: &State| {
                state.area.is_some_and(|(_, whole_disk)| !whole_disk)
            }),
        ]
    }
}
