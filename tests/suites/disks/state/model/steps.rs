//! Generates sequences. They keep to the fault model: labs are stopped, and nobody edits or deletes the
//! state of a disk that is served again.

use lunkeep_tests::random::Random;

use super::nodes::NODES;

/// Few names, so that they are often used again.
const NAMES: [&str; 4] = ["lab", "job", "old", "try"];
const STEPS: usize = 18;

/// Each copies the directory `FROM` to `TO`. Those without `-a` or `--xattrs` drop extended attributes.
const COPIES: [&str; 5] = [
    "cp -a FROM TO",
    "cp -a FROM TO",
    "cp -r FROM TO",
    "mkdir TO; tar -C FROM -c . | tar -C TO -x",
    "mkdir TO; tar --xattrs -C FROM -c . | tar --xattrs -C TO -x",
];

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum StateDirectory {
    None,
    InLab,
    /// One that labs share.
    Outside(&'static str),
}

/// One run of the server, which checks every disk of the lab.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Start {
    /// Replaces the lab's `--state`, also for later starts and copies.
    pub(super) state: Option<StateDirectory>,
    pub(super) absolute_paths: bool,
    /// A LUN, and the node to fence there.
    pub(super) fence: Option<(usize, u16)>,
    pub(super) kill: bool,
}

/// What is deleted after a conversion.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Cleanup {
    Nothing,
    Image,
    ImageAndState,
}

/// A LUN counts modulo the lab's disks.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Step {
    Create {
        lab: &'static str,
        disks: usize,
        start: Start,
    },
    Serve {
        lab: &'static str,
        start: Start,
    },
    Copy {
        from: &'static str,
        to: &'static str,
        script: &'static str,
    },
    Rename {
        from: &'static str,
        to: &'static str,
    },
    Delete {
        lab: &'static str,
    },
    /// The lab then serves the converted image.
    Convert {
        lab: &'static str,
        lun: usize,
        new_disk: bool,
        cleanup: Cleanup,
    },
    /// Moves an image to a subdirectory, or `far` to another file system, and leaves a symbolic link.
    Link {
        lab: &'static str,
        lun: usize,
        far: bool,
        with_state: bool,
        with_attributes: bool,
    },
    Upgrade,
}

impl Step {
    /// Serves a lab as it was last served.
    pub(super) fn check(lab: &'static str) -> Self {
        Self::Serve { lab, start: Start::default() }
    }
}

#[derive(Clone)]
pub(super) struct Sequence {
    pub(super) seed: u64,
    /// Memory is faster, but only a file system on disk gives a new file the inode number of a deleted one.
    pub(super) on_disk: bool,
    pub(super) steps: Vec<Step>,
}

impl Sequence {
    pub(super) fn new(seed: u64, has_upgrade: bool) -> Self {
        let mut generator = Generator::new(seed);
        let on_disk = generator.random.one_in(16);
        let moves_images = generator.random.one_in(2);
        let old_steps = if has_upgrade { STEPS / 4 + generator.random.index(STEPS / 2) } else { 0 };
        // The old release converts a disk to a new one, as its manual says.
        let mut steps: Vec<_> = (0..old_steps).map(|_| generator.step(false, moves_images)).collect();
        steps.extend(has_upgrade.then_some(Step::Upgrade));
        steps.extend((old_steps..STEPS).map(|_| generator.step(moves_images, moves_images)));
        steps.extend(generator.labs.into_iter().map(Step::check));
        Self { seed, on_disk, steps }
    }

    pub(super) fn moves_only_labs(&self) -> bool {
        !self.steps.iter().any(|step| matches!(step, Step::Convert { .. } | Step::Link { .. }))
    }
}

struct Generator {
    random: Random,
    labs: Vec<&'static str>,
}

impl Generator {
    fn new(seed: u64) -> Self {
        Self { random: Random::new(seed), labs: Vec::new() }
    }

    fn pick<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.random.index(choices.len())]
    }

    fn step(&mut self, converts: bool, links: bool) -> Step {
        if self.labs.is_empty() {
            return self.create();
        }
        let lab = self.pick(&self.labs.clone());
        let has_room = self.labs.len() < NAMES.len();
        let lun = self.random.index(2);
        match self.random.below(24) {
            0..6 if has_room => Step::Copy { from: lab, to: self.add_name(), script: self.pick(&COPIES) },
            6..10 if has_room => {
                let to = self.add_name();
                self.labs.retain(|name| *name != lab);
                Step::Rename { from: lab, to }
            }
            10 if has_room => self.create(),
            0..12 if self.labs.len() > 1 => {
                self.labs.retain(|name| *name != lab);
                Step::Delete { lab }
            }
            12..15 if converts => Step::Convert {
                lab,
                lun,
                new_disk: self.random.one_in(6),
                cleanup: self.pick(&[Cleanup::Nothing, Cleanup::Image, Cleanup::ImageAndState]),
            },
            15..17 if links => Step::Link {
                lab,
                lun,
                far: self.random.one_in(4),
                with_state: self.random.one_in(4),
                with_attributes: self.random.one_in(2),
            },
            _ => {
                let changes_state = self.random.one_in(5);
                Step::Serve { lab, start: self.start(changes_state) }
            }
        }
    }

    fn add_name(&mut self) -> &'static str {
        let free: Vec<_> = NAMES.into_iter().filter(|name| !self.labs.contains(name)).collect();
        let name = self.pick(&free);
        self.labs.push(name);
        name
    }

    fn create(&mut self) -> Step {
        Step::Create { lab: self.add_name(), disks: self.pick(&[1, 1, 2]), start: self.start(true) }
    }

    fn start(&mut self, changes_state: bool) -> Start {
        use StateDirectory::{InLab, None, Outside};
        let state = self.pick(&[None, InLab, Outside("state"), Outside("state"), Outside("other")]);
        let fence = (self.random.index(2), self.pick(&NODES));
        Start {
            state: changes_state.then_some(state),
            absolute_paths: self.random.one_in(2),
            fence: self.random.one_in(2).then_some(fence),
            kill: self.random.one_in(4),
        }
    }
}
