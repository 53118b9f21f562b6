//! `ctl save` and `--save`.

use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::Failure;
use super::{CtlContext, access, of_target};
use crate::cli::output;
use crate::manager::gateway::rollout::STORED;
use crate::manager::health::Status;
use crate::manager::save::{Save, Saved};
use crate::manager::targets::NOT_ENDED;

const ROUTE: &str = "/v1/save";
const TEMPORARY: &str = "the change was applied, but it is temporary";

impl CtlContext {
    /// Changes a LUN or a target. Then saves the change, or prints a note that it is temporary.
    pub(super) fn change<A: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        self.once()?;
        let save = |request: Save, outcome: &str| {
            self.send::<Saved>(Method::POST, ROUTE, Some(&request)).map_err(|failure| match failure {
                // This error means that the change was saved in the group's configuration, but a gateway
                // cannot apply it. Omit the `outcome` text, which assumes that nothing was saved.
                Failure::Refused(reason) if reason.contains(STORED) => Failure::Refused(reason),
                Failure::Refused(reason) => Failure::Refused(format!("{reason}\n{outcome}")),
                other => other,
            })
        };
        if self.save {
            save(Save { check: true, ..Save::default() }, "nothing was changed")?;
            self.refuse_temporary_access(path, request)?;
        }
        let answer: Value = match self.send(Method::POST, path, Some(request)) {
            // Ending the sessions failed, but the new access rules are in force. Save them, so that a restart
            // does not undo them.
            Err(Failure::Refused(reason))
                if self.save && path == access::ROUTE && reason.contains(NOT_ENDED) =>
            {
                let request = serde_json::to_value(request).unwrap_or_default();
                let rules: Value =
                    self.send(Method::GET, &of_target(path, request["target"].as_str()), None::<&()>)?;
                let target = rules["target"].as_str().map(String::from);
                save(Save { target, ..Save::default() }, &format!("{reason}\n{TEMPORARY}"))?;
                return Err(Failure::Refused(format!("{reason}\nthe change was applied and saved")));
            }
            answer => answer?,
        };
        let [lun, name, target] =
            ["lun", "name", "target"].map(|field| answer[field].as_str().map(String::from));
        let (discovery, target) = (path == access::ROUTE && target.is_none(), name.or(target));
        let is_shared = ["/v1/luns", "/v1/targets", access::ROUTE].contains(&path) && !discovery;
        self.print(answer, show)?;
        if self.save {
            let saved = save(Save { lun, target, discovery, check: false }, TEMPORARY)?;
            // List the saved changes if there are several, because saving a target also saves its earlier
            // unsaved changes.
            let all =
                if saved.saved.len() > 1 { format!(": {}", saved.saved.join("; ")) } else { String::new() };
            output::note(format_args!("saved in {}{all}", saved.file.display()));
            saved.notes.iter().for_each(output::note);
        } else if is_shared && self.fetch::<Value>("/health").is_ok_and(|health| health["group"].is_string())
        {
            output::note("saved in the group's configuration");
        } else {
            output::note(
                "this change is temporary: it lasts until the server stops, unless --save or `ctl save` writes it to the \
                 configuration file",
            );
        }
        Ok(())
    }

    /// Refuses to save a target's login or redirect settings while it has temporary access rules. A target is
    /// saved as a whole, so those rules would become permanent too.
    fn refuse_temporary_access(&self, path: &str, request: &impl Serialize) -> Result<(), Failure> {
        if !["/v1/targets/login", "/v1/targets/redirect"].contains(&path) {
            return Ok(());
        }
        let request = serde_json::to_value(request).unwrap_or_default();
        let target = request["target"].as_str().or(request["name"].as_str()).unwrap_or_default();
        let pending = format!("target {target}: access changed");
        let status: Status = self.send(Method::GET, "/v1/status", None::<&()>)?;
        if !status.temporary.iter().any(|change| change.eq_ignore_ascii_case(&pending)) {
            return Ok(());
        }
        Err(Failure::Refused(format!(
            "the access rules of {target} have temporary changes, which would be saved too; undo them or run `ctl save`\n\
             nothing was changed"
        )))
    }

    /// Rejects `--save`, for the commands that have nothing to save.
    pub(super) fn refuse_save(&self) -> Result<(), Failure> {
        const USAGE: &str = "--save works only with lun add, clone, remove, limit and update, target add, login, redirect and remove, and changes of access";
        if self.save { Err(Failure::Usage(USAGE.into())) } else { Ok(()) }
    }
}

pub(super) fn all(context: &CtlContext) -> Result<(), Failure> {
    context.post(ROUTE, &Save::default(), |Saved { file, saved, notes }| {
        notes.iter().for_each(output::note);
        match saved.as_slice() {
            [] => "no changes to save".into(),
            saved => format!("Saved in {}:\n  {}", file.display(), saved.join("\n  ")),
        }
    })
}

pub(super) fn note_medium() {
    output::note("this change is temporary: after a restart the LUN has its configured image again");
}
