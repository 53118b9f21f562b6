//! What a user can do about a refusal.

use std::path::Path;

use lunkeep_common::text::shell;
use serde::{Deserialize, Serialize};

/// Stands for the LUN in the command of an error that does not know its LUN yet. No real argument has a NUL.
const LUN: &str = "\0lun";

/// One way to go on after a refusal. It has at most one of `field`, `option`, `control` and `command`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "schemas", derive(schemars::JsonSchema))]
pub struct Remedy {
    /// What to do, in words.
    pub text: String,
    /// The field with which to repeat the request, such as `force`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub field: Option<String>,
    /// The option to give the LUN, such as `read_only`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub option: Option<String>,
    /// The arguments of the `lunkeep-target ctl` command that does it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub control: Option<Vec<String>>,
    /// The program and the arguments that do it on the server's host.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub command: Option<Vec<String>>,
}

impl Remedy {
    /// A remedy that needs only words.
    pub fn advice(text: impl Into<String>) -> Self {
        Self { text: text.into(), ..Self::default() }
    }

    /// To repeat the request with `field`.
    pub fn field(text: impl Into<String>, field: &str) -> Self {
        Self { field: Some(field.into()), ..Self::advice(text) }
    }

    /// To repeat the request with `force`.
    pub fn force(text: impl Into<String>) -> Self {
        Self::field(text, "force")
    }

    /// To give the LUN an `option`, named by its key.
    pub fn option(text: impl Into<String>, option: &str) -> Self {
        Self { option: Some(option.into()), ..Self::advice(text) }
    }

    /// To run a `ctl` command.
    pub fn control(text: impl Into<String>, arguments: &[&str]) -> Self {
        Self { control: Some(owned(arguments)), ..Self::advice(text) }
    }

    /// To run `ctl lun VERB` on the LUN that [`Refusal::for_lun`](super::Refusal::for_lun) names later.
    pub fn on_lun(text: impl Into<String>, verb: &str, rest: &[&str]) -> Self {
        Self::control(text, &[&["lun", verb, LUN], rest].concat())
    }

    /// To copy a LUN whose image at `path` exists only as long as the server has it open.
    pub fn rescue(path: &Path) -> Self {
        let stem = path.file_stem().unwrap_or_default().to_string_lossy();
        let copy = path.with_file_name(format!("{stem}-rescued.vhdx"));
        Self::on_lun(
            "rescue its data before the server stops",
            "convert",
            &[&copy.to_string_lossy(), "--leave-snapshots"],
        )
    }

    /// To run another command.
    pub fn command(text: impl Into<String>, arguments: &[&str]) -> Self {
        Self { command: Some(owned(arguments)), ..Self::advice(text) }
    }

    /// To run `lunkeep-target image`, with `words` and then `path`.
    pub fn on_image(text: impl Into<String>, words: &[&str], path: &Path) -> Self {
        let path = path.to_string_lossy();
        Self::command(text, &[&["lunkeep-target", "image"], words, &[&path]].concat())
    }

    /// Puts `lun` into a command that was made by [`Self::on_lun`].
    pub(super) fn name_lun(&mut self, lun: &str) {
        for argument in self.control.iter_mut().flatten() {
            if argument == LUN {
                *argument = lun.into();
            }
        }
    }

    /// The remedy for a terminal. `ctl` has the words that begin a `ctl` command for this server.
    pub fn for_terminal(&self, ctl: &[&str]) -> String {
        let text = &self.text;
        if let Some(field) = &self.field {
            return format!("{text} with --{}", field.replace('_', "-"));
        }
        if let Some(option) = &self.option {
            let example = match option.as_str() {
                "read_only" => "ro",
                "size" => "size=10G",
                other => other,
            };
            return format!("{text} with the option {example}");
        }
        let words = match (&self.control, &self.command) {
            (Some(arguments), _) => [&owned(ctl), &arguments[..]].concat(),
            (None, Some(arguments)) => arguments.clone(),
            (None, None) => return text.clone(),
        };
        let words: Vec<_> = words.iter().map(|word| shell(if word == LUN { "LUN" } else { word })).collect();
        format!("{text}: `{}`", words.join(" "))
    }
}

fn owned(words: &[&str]) -> Vec<String> {
    words.iter().map(|word| (*word).to_owned()).collect()
}
