//! The target's declarations of librados and librbd, translated to C and compiled against Ceph's headers.

use std::fmt::Write as _;

use lunkeep_tests::process::{self, Outcome, TIMEOUT};
use lunkeep_tests::target::Folder;
use lunkeep_tests::{foreign, report};

const API: &str = include_str!("../../../../target/volume/src/ceph/ffi/api.rs");

/// The C spelling of a Rust type, with qualifiers on the right so that pointers nest. Aliases become typedefs
/// of the same name.
fn c_type(rust: &str) -> String {
    let rust = rust.trim();
    if let Some(target) = rust.strip_prefix("*mut ") {
        return format!("{} *", c_type(target));
    } else if let Some(target) = rust.strip_prefix("*const ") {
        return format!("{} const *", c_type(target));
    } else if let Some(pointer) = rust.strip_prefix("Option<").and_then(|rest| rest.strip_suffix('>')) {
        return c_type(pointer);
    } else if let Some(signature) = rust.strip_prefix("unsafe extern \"C\" fn") {
        return function_pointer(signature);
    } else if let Some((item, len)) = rust.strip_prefix('[').and_then(|rest| rest.split_once("; ")) {
        return format!("__typeof__({}[{len})", c_type(item));
    }
    match rust {
        "" | "c_void" => "void".into(),
        "c_char" | "c_int" => rust[2..].into(),
        "usize" => "size_t".into(),
        "isize" => "ssize_t".into(),
        "u8" | "u32" | "u64" => format!("uint{}_t", &rust[1..]),
        "i64" => "int64_t".into(),
        "iovec" | "timespec" => format!("struct {rust}"),
        other => other.into(),
    }
}

/// Translates `(A, B) -> R`.
fn function_pointer(signature: &str) -> String {
    let (arguments, result) = signature.strip_prefix('(').and_then(|rest| rest.split_once(')')).unwrap();
    let arguments: Vec<_> = arguments.split(',').map(c_type).collect();
    format!(
        "__typeof__({} (*)({}))",
        c_type(result.trim_start_matches([' ', '-', '>'])),
        arguments.join(", ")
    )
}

/// A C file that compiles only if every declaration in `api` agrees with the headers.
fn translate(api: &str) -> String {
    let mut c = String::from(
        "#include <stdbool.h>\n#include <stddef.h>\n#include <sys/uio.h>\n#include <rbd/librbd.h>\n\
         #define CHECK(what, condition) _Static_assert(condition, #what);\n\
         #define SAME(what, a, b) CHECK(what, __builtin_types_compatible_p(__typeof__(a), b))\n",
    );
    let (declarations, functions) = api.split_once("\napi! {").unwrap();
    let mut lines = declarations.lines().map(|line| line.trim().trim_start_matches("pub(super) "));
    while let Some(line) = lines.next() {
        let line = line.trim_end_matches(';');
        if let Some(constant) = line.strip_prefix("const ") {
            let (name, value) = (constant.split_once(':').unwrap().0, constant.split_once('=').unwrap().1);
            writeln!(c, "CHECK({name}, {name} =={value})").unwrap();
        } else if let Some(alias) = line.strip_prefix("type ") {
            let (name, rust) = alias.split_once(" = ").unwrap();
            writeln!(c, "typedef {} {name};", c_type(rust)).unwrap();
        } else if let Some(name) = line.strip_prefix("struct ").and_then(|rest| rest.strip_suffix(" {")) {
            // Emit a C struct with the layout of the `repr(C)` struct, and compare it with Ceph's.
            let fields = lines.by_ref().take_while(|line| *line != "}");
            let fields: Vec<_> =
                fields.map(|line| line.trim_end_matches(',').split_once(": ").unwrap()).collect();
            let body: String =
                fields.iter().map(|(field, rust)| format!("{} {field}; ", c_type(rust))).collect();
            writeln!(c, "struct ours_{name} {{ {body}}};").unwrap();
            writeln!(c, "CHECK({name}, sizeof({name}) == sizeof(struct ours_{name}))").unwrap();
            for (field, rust) in fields {
                writeln!(
                    c,
                    "CHECK({name}, offsetof({name}, {field}) == offsetof(struct ours_{name}, {field}))"
                )
                .unwrap();
                writeln!(c, "SAME({name}, (({name} *)0)->{field}, {})", c_type(rust)).unwrap();
            }
        }
    }
    let functions = functions.split_once("\n}\n").unwrap().0;
    for function in functions.split("fn ").skip(1) {
        let (name, signature) = function.split_once(';').unwrap().0.split_at(function.find('(').unwrap());
        writeln!(c, "SAME({name}, &{name}, {})", function_pointer(signature)).unwrap();
    }
    c
}

/// Compiles the C translation of `api` against Ceph's headers. Returns `None` if the test is skipped.
fn compile(api: &str) -> Option<Outcome> {
    let places = [foreign::root().join(".build/tools/ceph/usr/include"), "/usr/include".into()];
    let Some(headers) = places.iter().find(|place| place.join("rbd/librbd.h").exists()) else {
        report::skip("", "Ceph's headers not found; tests/run --system installs them");
        return None;
    };
    let folder = Folder::new();
    let file = folder.write("check.c", translate(api));
    foreign::available(&["cc"]).then(|| {
        process::run(foreign::command("cc").args(["-fsyntax-only", "-I"]).arg(headers).arg(file), TIMEOUT)
    })
}

#[test]
#[ignore = "system tier"]
fn declarations_match_the_headers() {
    assert_eq!(API.matches("#[repr(C)]").count(), translate(API).matches("\nstruct ours_").count());
    if let Some(outcome) = compile(API) {
        outcome.expect_success();
    }
}

#[test]
#[ignore = "system tier"]
fn wrong_declaration_is_detected() {
    for (right, wrong, named) in [
        ("id: u64,\n    pub(super) size: u64", "size: u64,\n    pub(super) id: u64", "rbd_snap_info_t"),
        ("[c_char; 24]", "[c_char; 20]", "rbd_image_info_t"),
        ("FULL_FORCE: c_int = 128", "FULL_FORCE: c_int = 64", "LIBRADOS_OPERATION_FULL_FORCE"),
        ("rbd_aio_flush(Ptr, Ptr)", "rbd_aio_flush(Ptr)", "rbd_aio_flush"),
        ("get_return_value(Ptr) -> isize", "get_return_value(Ptr) -> c_int", "rbd_aio_get_return_value"),
        ("fn(u64, usize, c_int, Ptr)", "fn(u64, c_int, usize, Ptr)", "rbd_diff_iterate2"),
    ] {
        let Some(outcome) = compile(&API.replace(right, wrong)) else { return };
        assert!(!outcome.success() && outcome.stderr.contains(&format!("\"{named}\"")), "{wrong}: {outcome}");
    }
}
