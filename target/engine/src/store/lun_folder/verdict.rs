//! Chooses which stored LUN state to use for an image, without any I/O. State may be found in several
//! locations. The first row that matches any of them applies:
//!
//! | Found | Result |
//! |---|---|
//! | the image's own state | use it |
//! | state that was given to another name | error: that disk may have newer data |
//! | the state that this image's original uses | copy it |
//! | stale state of the image | error: it lacks the fences made since |
//! | a pointer to state that is missing | error: fenced initiators could write |
//! | state created for read-only serving | use it |
//! | nothing | create new state |
//!
//! Within a row, the earlier location wins. Once a location has named a LUN whose newest state is elsewhere,
//! other LUNs' state in later locations is ignored.

use crate::store::identity::Naa;

/// The state found at one location.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Finding {
    /// A `moved.json` points to state that is missing. Holds the LUN's designator, which version 1 of that
    /// file lacks.
    Away(Option<Naa>),
    /// The state of the LUN with this designator, and the image that the state belongs to.
    State(Naa, Owner),
}

/// The image that a state directory belongs to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Owner {
    /// The state belongs to the image being opened, which may have had another path before.
    Image,
    /// The state belongs to the image being opened, but is outdated: the image was later served with another
    /// copy of the state.
    Stale,
    /// The state is that of another image which still exists, and of which this one is a copy.
    Original,
    /// `image state move` has given the state to another image.
    Transferred,
    /// The state was created by a server that opened the image read-only.
    Reader,
}

/// The decision, with the location that determined it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict<T> {
    New,
    Use(T),
    Away(T),
    Outdated(T),
    Copy(T),
    Transferred(T),
}

/// Chooses which stored state to use, given what was found at each location. `findings` is in order of
/// precedence.
pub(super) fn decide<T>(findings: impl IntoIterator<Item = (T, Finding)>) -> Verdict<T> {
    let (mut meant, mut otherwise) = (None, Verdict::New);
    for (place, finding) in findings {
        let verdict = match finding {
            Finding::State(naa, _) if meant.is_some_and(|meant| meant != naa) => continue,
            Finding::State(_, Owner::Image) => return Verdict::Use(place),
            Finding::State(naa, Owner::Stale) => {
                meant = meant.or(Some(naa));
                Verdict::Outdated(place)
            }
            Finding::State(_, Owner::Original) => Verdict::Copy(place),
            Finding::State(_, Owner::Transferred) => Verdict::Transferred(place),
            Finding::State(_, Owner::Reader) => Verdict::Use(place),
            Finding::Away(naa) => {
                meant = meant.or(naa);
                Verdict::Away(place)
            }
        };
        if weight(&verdict) > weight(&otherwise) {
            otherwise = verdict;
        }
    }
    otherwise
}

/// The priority of a verdict. If no candidate directory holds the image's own state, `decide` returns the
/// verdict with the highest priority.
const fn weight<T>(verdict: &Verdict<T>) -> u8 {
    match verdict {
        Verdict::New => 0,
        Verdict::Use(_) => 1,
        Verdict::Away(_) => 2,
        Verdict::Outdated(_) => 3,
        Verdict::Copy(_) => 4,
        Verdict::Transferred(_) => 5,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ONE: Naa = Naa::from_random([0x11; 8]);
    const TWO: Naa = Naa::from_random([0x22; 8]);

    /// The state found in `IMAGE.lunkeep`, in the server's state directory, and by a search, in that order.
    type Findings = [Option<Finding>; 3];

    const fn away(naa: Naa) -> Option<Finding> {
        Some(Finding::Away(Some(naa)))
    }

    const fn state(naa: Naa, owner: Owner) -> Option<Finding> {
        Some(Finding::State(naa, owner))
    }

    fn of(findings: Findings) -> Verdict<&'static str> {
        let named = ["beside", "folder", "search"].into_iter().zip(findings);
        decide(named.filter_map(|(name, finding)| Some((name, finding?))))
    }

    #[test]
    fn state_selection_follows_precedence_rules() {
        use Owner::{Image, Original, Reader, Stale};
        use Verdict::{Away, Copy, New, Outdated, Transferred, Use};
        let cases: [(&str, Findings, Verdict<&str>); 16] = [
            ("first start", [None, None, None], New),
            ("served before", [state(ONE, Image), None, None], Use("beside")),
            ("served before, without IMAGE.lunkeep", [None, state(ONE, Image), None], Use("folder")),
            ("an older record in the folder", [state(ONE, Image), state(TWO, Image), None], Use("beside")),
            ("the folder is not mounted", [away(ONE), None, None], Away("beside")),
            ("unmounted, with older state present", [away(ONE), state(TWO, Image), None], Away("beside")),
            ("the folder was moved", [away(ONE), state(ONE, Image), None], Use("folder")),
            ("folder and image were moved", [away(ONE), state(TWO, Image), state(ONE, Image)], Use("search")),
            ("a copy", [state(ONE, Original), None, None], Copy("beside")),
            (
                "IMAGE.lunkeep was copied from another image",
                [state(ONE, Original), state(TWO, Image), None],
                Use("folder"),
            ),
            ("an older copy", [state(ONE, Stale), state(ONE, Stale), None], Outdated("beside")),
            (
                "only stale state and state of a read-only LUN",
                [away(ONE), state(TWO, Reader), state(ONE, Stale)],
                Outdated("search"),
            ),
            ("given to another name", [state(ONE, Owner::Transferred), None, None], Transferred("beside")),
            ("a reader was first", [state(ONE, Reader), None, None], Use("beside")),
            ("a reader came later", [state(ONE, Reader), state(TWO, Image), None], Use("folder")),
            ("a reader came while the owner was away", [away(ONE), state(TWO, Reader), None], Away("beside")),
        ];
        for (name, findings, verdict) in cases {
            assert_eq!(of(findings), verdict, "{name}");
        }
    }

    #[test]
    fn stale_state_or_state_of_another_image_is_never_chosen() {
        let owners = [Owner::Image, Owner::Stale, Owner::Original, Owner::Transferred, Owner::Reader];
        let states = owners.into_iter().flat_map(|owner| [ONE, TWO].map(|naa| state(naa, owner)));
        let all: Vec<_> =
            [None, Some(Finding::Away(None)), away(ONE), away(TWO)].into_iter().chain(states).collect();
        for number in 0..all.len().pow(3) {
            let findings = [1, all.len(), all.len().pow(2)].map(|unit| all[number / unit % all.len()]);
            let verdict =
                decide(findings.into_iter().enumerate().filter_map(|(at, finding)| Some((at, finding?))));
            assert_eq!(verdict == Verdict::New, findings == [None; 3], "{findings:?}");
            let Verdict::Use(at) = verdict else { continue };
            let Some(Finding::State(naa, owner)) = findings[at] else {
                panic!("{findings:?}: the chosen location has no state")
            };
            match owner {
                Owner::Image => {
                    let before = findings[..at].iter().flatten();
                    assert!(
                        !before.clone().any(|finding| *finding == Finding::State(naa, owner)),
                        "{findings:?}"
                    );
                    let mut missed = before.filter_map(|finding| match finding {
                        Finding::Away(naa) => *naa,
                        Finding::State(naa, Owner::Stale) => Some(*naa),
                        Finding::State(..) => None,
                    });
                    assert!(missed.next().is_none_or(|missed| missed == naa), "{findings:?}");
                }
                Owner::Reader => {
                    let is_readers = |finding: &Finding| matches!(finding, Finding::State(_, Owner::Reader));
                    assert!(findings.iter().flatten().all(is_readers), "{findings:?}");
                }
                Owner::Stale | Owner::Original | Owner::Transferred => panic!("{findings:?}"),
            }
        }
    }
}
