//! The public module paths of releases 0.1.0 and 0.1.1, which the crate root exports as `daemon`.
//!
//! Unchanged items are re-exported. If a type has been extended since, its released definition is kept here,
//! with a conversion. No other module may depend on `compat`.

#![allow(missing_docs, clippy::missing_errors_doc, reason = "forwarders to documented items")]

mod model;
pub mod prepare;
mod routes;
mod schema;
pub mod spec;
mod tables;

pub mod addresses {
    pub use crate::settings::portal_addresses::{has_ipv6, of_host, reachable};
}

pub mod child;

pub mod connect {
    pub use crate::cli::serve::connect::{Connect, Connection, commands};
}

pub mod disk_flag {
    pub use crate::settings::disk_flag::DiskFlag;
}

pub mod facts {
    use std::net::{IpAddr, SocketAddr};

    use super::prepare::Prepared;
    use crate::cli::serve::facts;
    pub use crate::cli::serve::facts::{Endpoints as Doors, PortalFacts};
    use crate::image::{DiskFormat, Format};
    use crate::settings::spec::{Authentication, PortalSpec};

    pub type Facts = facts::ServerInfo<Format>;
    pub type TargetFacts = facts::TargetFacts<Format>;
    pub type LunFacts = facts::LunFacts<Format>;

    impl Facts {
        #[must_use]
        pub fn new(
            prepared: &Prepared,
            discovery: &Authentication,
            portals: &[(PortalSpec, SocketAddr)],
            interfaces: &[IpAddr],
            doors: Doors<'_>,
        ) -> Self {
            // The fallback to `Raw` is never used, because `Format` covers all LUNs of `prepared`.
            let format = |format: DiskFormat| format.known().unwrap_or(Format::Raw);
            Self::of(&prepared.current(), discovery, portals, interfaces, doors, format)
        }
    }
}

pub mod images;

pub mod name {
    pub use crate::settings::name::{of_host, proposal};
}

pub mod notify {
    pub use crate::cli::serve::notify::ServiceManager;
}

pub mod size {
    pub use lunkeep_common::config::size::{display, parse};
}

pub mod trace {
    pub use crate::manager::trace::{pcap, pdu_text};
}

pub mod config {
    use std::path::Path;

    pub use lunkeep_common::config::ConfigError;
    use lunkeep_common::config::Problem;

    use super::spec::ServeSpec;
    use crate::settings::{config, model};

    pub mod secret {
        pub use crate::settings::secret::{exposed_note, from_file, from_variable, is_exposed, read};
    }

    pub mod tables {
        pub use crate::compat::tables::*;
    }

    pub mod resolve {
        use super::{Path, Problem, ServeSpec, config, tables};

        pub fn resolve(
            file: tables::File,
            folder: &Path,
            variable: &dyn Fn(&str) -> Option<String>,
        ) -> Result<ServeSpec, Vec<Problem>> {
            config::resolve::resolve(file.current(), folder, variable).and_then(super::frozen)
        }
    }

    pub fn load(path: &Path, variable: &dyn Fn(&str) -> Option<String>) -> Result<ServeSpec, ConfigError> {
        frozen(config::load(path, variable)?)
            .map_err(|problems| ConfigError::new(&path.display().to_string(), "", problems))
    }

    pub fn parse(
        name: &str,
        text: &str,
        folder: &Path,
        variable: &dyn Fn(&str) -> Option<String>,
    ) -> Result<ServeSpec, ConfigError> {
        frozen(config::parse(name, text, folder, variable)?)
            .map_err(|problems| ConfigError::new(name, "", problems))
    }

    fn frozen(spec: model::ServeSpec) -> Result<ServeSpec, Vec<Problem>> {
        ServeSpec::frozen(spec).map_err(|reason| vec![Problem::new(None, reason, "")])
    }
}

pub mod control {
    pub use crate::manager::refusal::ApiError as Refusal;
    pub use crate::manager::state::Manager;

    pub mod media {}

    pub mod listen {
        pub use crate::http::listen::ControlSocket;
        pub use crate::settings::control_socket::ControlError;
    }

    pub mod address {
        pub use crate::settings::control_socket::{NAME, Reachable};
    }

    pub mod model {
        pub use crate::compat::model::*;
    }

    pub mod refusal {
        pub use crate::manager::refusal::{ApiError as Refusal, Body};
    }

    pub mod routes {
        pub use crate::compat::routes::{Answer, ROUTES, Route};
    }

    pub mod schema {
        pub use crate::compat::schema::{Field, Schema, Shape};
    }

    pub mod token {
        pub use crate::settings::token::{TOKEN_LEN_MIN, Token};
    }

    pub mod web {
        pub use crate::http::web::WebListener;
    }

    pub mod manager {
        use std::net::SocketAddr;

        use crate::compat::prepare::Prepared;
        use crate::compat::spec::ServeSpec;
        pub use crate::manager::configuration::Configuration;
        pub use crate::manager::state::Manager;
        use crate::server::ServerHandle;

        pub type Reader = Box<dyn Fn() -> Result<ServeSpec, String> + Send + Sync>;

        impl Manager {
            #[must_use]
            pub fn new(
                server: ServerHandle,
                portals: Vec<SocketAddr>,
                prepared: Prepared,
                spec: ServeSpec,
                read: Reader,
            ) -> Self {
                let read = Box::new(move || read().map(ServeSpec::current));
                let source = crate::manager::state::ConfigSource { read, file: None, group: None };
                Self::serving(server, portals, prepared.into_current(), spec.current(), source)
            }
        }
    }
}

pub mod server_config {
    use super::prepare::Prepared;
    use super::spec::ServeSpec;
    use crate::server::config::ServerConfig;

    #[must_use]
    pub fn server_config(spec: &ServeSpec, prepared: &Prepared) -> ServerConfig {
        crate::volume::open::server_config::server_config(&spec.clone().current(), &prepared.current())
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    #[test]
    fn legacy_config_parser_rejects_chap_algorithms_key() {
        let text = "chap_algorithms = ['sha256']\n[[target]]\nname = 'iqn.2026-11.org.example:t'\nlun = [{ path = 'a.vhdx' }]";
        let error = super::config::parse("x", text, Path::new(""), &|_| None).unwrap_err().to_string();
        assert!(error.contains("`chap_algorithms` is supported only by"), "{error}");
    }
}
