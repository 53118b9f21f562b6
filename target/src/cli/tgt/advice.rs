//! Rewrites the advice in the server's errors, which is meant for `serve` and `ctl`, for `tgtadm`.

/// Phrases in the server's errors, and their replacements.
const ADVICE: [(&str, &str); 6] = [
    (
        "change the format from raw to",
        "tgtd serves only raw files, so serve it with `lunkeep-target serve` as",
    ),
    (
        "The option ro serves it read-only; break_children overrides this, and makes its children unusable",
        "The option --params readonly=1 serves it read-only",
    ),
    (
        ". To export it through several targets, give it once and write `same_as = \"TARGET/NUMBER\"` in the other \
         targets",
        "",
    ),
    (
        "give the option allow_in_use",
        "write `allow-in-use yes` in targets.conf, or give --bsopts allow-in-use",
    ),
    ("Mount that, put it back, or give its new location with --state", "Mount that, or put it back"),
    ("give its path to insert the current file", "delete the LUN and add it again to serve the current file"),
];

pub(super) fn for_tgtadm(error: String) -> String {
    ADVICE.iter().fold(error, |error, (native, own)| error.replace(native, own))
}
