//! Checks that there is no import cycle between the modules within each of the target's `LAYERS`.
//!
//! A module and its submodules are treated as one. Using an item that the layer's `mod.rs` re-exports counts
//! as importing `mod.rs`, and hence every module of the layer, because the re-export hides the item's origin.
//! Unit tests are not checked.
//!
//! Many modules add methods to `Manager`, and calling one needs no import. So a call on `self` or `manager`
//! counts as an import of the module that defines the method.

use std::collections::{BTreeMap, BTreeSet};

use super::layers::{SourceFile, first_segments, tokens};

const LAYERS: [&str; 11] = [
    "backend",
    "http",
    "iscsi",
    "lun",
    "manager",
    "reactor",
    "server",
    "settings",
    "telemetry",
    "topology",
    "volume",
];

type Imports = BTreeMap<String, BTreeSet<String>>;

/// One line for each layer that has a cycle.
pub(crate) fn violations(files: &[SourceFile]) -> Vec<String> {
    LAYERS
        .iter()
        .filter_map(|layer| cycle(imports(files, layer)).map(|cycle| format!("`{layer}`: {cycle}")))
        .collect()
}

/// For each module of `layer`, the modules of the layer that it imports.
fn imports(files: &[SourceFile], layer: &str) -> Imports {
    let in_layer = |file: &&SourceFile| {
        file.krate.starts_with("target")
            && file.module.len() > 1
            && file.module[0] == layer
            && !file.module.contains(&"tests".into())
    };
    let mut imports: Imports =
        files.iter().filter(in_layer).map(|file| (file.module[1].clone(), BTreeSet::new())).collect();
    let modules: BTreeSet<String> = imports.keys().cloned().collect();
    for file in files.iter().filter(in_layer) {
        let tokens = tokens(file.code.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default());
        let words: Vec<&str> = tokens.iter().map(|(_, word)| word.as_str()).collect();
        let relative = ["super", "::"].repeat(file.module.len() - 1);
        for prefix in [&["crate", "::", layer, "::"][..], &relative] {
            let starts = (0..words.len())
                .filter(|&at| words[at..].starts_with(prefix) && (at == 0 || words[at - 1] != "::"));
            for (_, name) in starts.flat_map(|at| first_segments(&tokens, at + prefix.len())) {
                let name = if modules.contains(&name) { name } else { "mod.rs".into() };
                if name != file.module[1] {
                    imports.entry(file.module[1].clone()).or_default().insert(name);
                }
            }
        }
    }
    let files: Vec<_> = files.iter().filter(in_layer).collect();
    for (caller, callee) in method_calls(&files) {
        imports.entry(caller.into()).or_default().insert(callee.into());
    }
    imports.insert("mod.rs".into(), modules);
    imports
}

/// The pairs of modules in which the first calls a method that the second adds to `Manager`.
fn method_calls<'a>(files: &[&'a SourceFile]) -> Vec<(&'a str, &'a str)> {
    let mut defined = BTreeMap::new();
    let mut calls = Vec::new();
    for file in files {
        let module = file.module[1].as_str();
        // rustfmt ends each top-level item with a brace in the first column.
        for item in file.code.split("\n}") {
            let is_manager = item.contains("impl Manager {");
            let tokens = tokens(&item.replace(".clone()", ""));
            let words: Vec<&str> = tokens.iter().map(|(_, word)| word.as_str()).collect();
            for at in 0..words.len() {
                match words[at..] {
                    ["fn", name, ..] if is_manager => drop(defined.insert(name.to_owned(), module)),
                    ["self", ".", name, "(", ..] | ["Self", "::", name, ..] if is_manager => {
                        calls.push((module, name.to_owned()));
                    }
                    ["manager", ".", name, "(", ..] | ["Manager", "::", name, ..] => {
                        calls.push((module, name.to_owned()));
                    }
                    _ => {}
                }
            }
        }
    }
    let calls = calls.into_iter().filter_map(|(caller, name)| Some((caller, *defined.get(&name)?)));
    calls.filter(|(caller, callee)| caller != callee).collect()
}

/// Repeatedly removes modules that have no imports or no importers, and reports the rest as a cycle.
fn cycle(mut imports: Imports) -> Option<String> {
    for _ in 0..imports.len() {
        let left = imports.clone();
        imports.retain(|name, named| {
            named.iter().any(|other| left.contains_key(other))
                && left.values().any(|named| named.contains(name))
        });
    }
    (!imports.is_empty()).then(|| format!("import cycle among {:?}", imports.keys().collect::<Vec<_>>()))
}

#[test]
fn detects_cycles_in_any_syntax() {
    let check = |last: (&str, &str)| {
        let files = [
            ("a.rs", "use super::b::B;"),
            ("b.rs", "use super::{c, d::D};"),
            ("c.rs", ""),
            ("d.rs", ""),
            last,
        ];
        violations(
            &files
                .map(|(name, text)| SourceFile::new(&format!("target/engine/src/lun/{name}"), text).unwrap()),
        )
    };
    for bad in [
        ("c.rs", "use super::a::A;"),
        ("d.rs", "fn f() { crate::lun::a::f() }"),
        ("c/inner.rs", "use super::super::b;"),
        ("c.rs", "use super::ReExported;"),
    ] {
        assert_eq!(check(bad).len(), 1, "{bad:?}");
    }
    for good in
        [("c.rs", "use super::d::D;"), ("c/inner.rs", "use super::C;"), ("c/tests.rs", "use crate::lun::a;")]
    {
        assert_eq!(check(good), [""; 0], "{good:?}");
    }
}

#[test]
fn detects_cycles_of_method_calls() {
    let check = |text: &str| {
        let files = [("a", "impl Manager {\n fn save(&self) { self.reload() }\n}"), ("b", text)];
        violations(
            &files
                .map(|(name, text)| SourceFile::new(&format!("target/src/manager/{name}.rs"), text).unwrap()),
        )
    };
    let reload = |body: &str| format!("impl Manager {{\n fn reload(&self) {{ {body} }}\n}}");
    for bad in ["self.save()", "self\n.clone()\n.save()", "spawn(|| manager.save())", "it.map(Self::save)"] {
        assert_eq!(check(&reload(bad)).len(), 1, "{bad}");
    }
    for good in ["self.reload()", "self.store.save()", "self.save.len()"] {
        assert_eq!(check(&reload(good)), [""; 0], "{good}");
    }
    assert_eq!(check(&(reload("") + "\nimpl Store {\n fn f(&self) { self.save() }\n}")), [""; 0]);
}
