//! Words the server's refusals for `tgtadm`, which has other options than `serve` and `ctl`.

use crate::refusal::{CTL, Code, Refusal, Remedy};

pub(super) fn for_tgtadm(refusal: &Refusal) -> String {
    let mut refusal = refusal.clone();
    match refusal.code {
        Code::InvalidImage if !refusal.remedies.is_empty() => {
            refusal = refusal.and("tgtd serves only raw files");
            refusal.remedies.insert(0, Remedy::advice("serve it with `lunkeep-target serve`"));
        }
        Code::ImageReplaced => {
            refusal = refusal.advise("delete the LUN and add it again to serve the current file")
        }
        Code::OnlyCopy => {
            refusal.remedies.insert(0, Remedy::advice("copy its data through an initiator first"))
        }
        _ => {}
    }
    refusal.worded(word)
}

/// `None` for a remedy that a user of `tgtd` does not have.
fn word(remedy: &Remedy) -> Option<String> {
    let text = &remedy.text;
    match remedy.option.as_deref().or(remedy.field.as_deref()) {
        Some("force") => Some(format!("{text} with --force")),
        Some("read_only") => Some(format!("{text} with --params readonly=1")),
        Some("allow_in_use") => {
            Some(format!("{text} with `allow-in-use yes` in targets.conf, or --bsopts allow-in-use"))
        }
        Some(_) => None,
        None if remedy.control.is_some() => None,
        None => Some(remedy.for_terminal(&CTL)),
    }
}
