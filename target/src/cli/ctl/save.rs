//! `ctl save` and `--save`.

use hyper::Method;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::client::Failure;
use super::{CtlContext, access};
use crate::cli::output;
use crate::manager::group::{GroupConfiguration, STORED};
use crate::manager::save::{Save, Saved};

const ROUTE: &str = "/v1/save";

impl CtlContext {
    /// Changes a LUN or a target, and saves that or says that it is temporary.
    pub(super) fn change<A: DeserializeOwned>(
        &self,
        path: &str,
        request: &impl Serialize,
        show: impl FnOnce(&A) -> String,
    ) -> Result<(), Failure> {
        self.once()?;
        let save = |request: Save, outcome: &str| {
            self.send::<Saved>(Method::POST, ROUTE, Some(&request)).map_err(|failure| match failure {
                // A group has stored the change although a gateway cannot apply it.
                Failure::Refused(reason) if reason.contains(STORED) => Failure::Refused(reason),
                Failure::Refused(reason) => Failure::Refused(format!("{reason}\n{outcome}")),
                other => other,
            })
        };
        if self.save {
            save(Save { check: true, ..Save::default() }, "nothing was changed")?;
        }
        let answer: Value = self.send(Method::POST, path, Some(request))?;
        let [lun, name, target] =
            ["lun", "name", "target"].map(|field| answer[field].as_str().map(String::from));
        let (discovery, target) = (path == access::ROUTE && target.is_none(), name.or(target));
        let is_shared = ["/v1/luns", "/v1/targets", access::ROUTE].contains(&path) && !discovery;
        self.print(answer, show)?;
        if self.save {
            let saved = save(
                Save { lun, target, discovery, check: false },
                "the change was applied, but it is temporary",
            )?;
            // A target's temporary settings are saved together.
            let all =
                if saved.saved.len() > 1 { format!(": {}", saved.saved.join("; ")) } else { String::new() };
            output::note(format_args!("saved in {}{all}", saved.file.display()));
        } else if is_shared && self.send::<GroupConfiguration>(Method::GET, "/v1/group", None::<&()>).is_ok()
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

    /// Rejects `--save`, for the commands that have nothing to save.
    pub(super) fn refuse_save(&self) -> Result<(), Failure> {
        const USAGE: &str = "--save works only with lun add, clone, remove and limit, target add, login, redirect and remove, and changes of access";
        if self.save { Err(Failure::Usage(USAGE.into())) } else { Ok(()) }
    }
}

pub(super) fn all(context: &CtlContext) -> Result<(), Failure> {
    context.post(ROUTE, &Save::default(), |Saved { file, saved }| match saved.as_slice() {
        [] => "no changes to save".into(),
        saved => format!("Saved in {}:\n  {}", file.display(), saved.join("\n  ")),
    })
}

pub(super) fn note_medium() {
    output::note("this change is temporary: after a restart the LUN has its configured image again");
}
