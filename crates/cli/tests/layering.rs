//! Checks the dependency order of crates and modules, and the rules of ARCHITECTURE.md that a text search can
//! verify.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

fn root() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

fn sources(directory: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(directory).unwrap().flatten() {
        let path = entry.path();
        if path.is_dir() {
            found.extend(sources(&path));
        } else if path.extension().is_some_and(|extension| extension == "rs") {
            found.push((path.clone(), std::fs::read_to_string(path).unwrap()));
        }
    }
    found
}

/// Returns the crates in the dependency order of ARCHITECTURE.md.
fn order() -> Vec<String> {
    let page = std::fs::read_to_string(root().join("ARCHITECTURE.md")).unwrap();
    let rows = page.lines().filter_map(|line| line.strip_prefix("- `crates/"));
    rows.filter_map(|row| row.split('`').next()).map(String::from).collect()
}

#[test]
fn crates_depend_only_on_earlier_crates() {
    let order = order();
    assert_eq!(
        order,
        [
            "rng", "error", "text", "os", "math", "store", "comm", "data", "spot", "pipeline", "params",
            "dunlin", "models", "onnx", "report", "runtime", "cli", "python"
        ],
        "the crate list of ARCHITECTURE.md"
    );
    let package = |name: &String| match name.as_str() {
        "dunlin" => "dunlin".to_string(),
        name => format!("dunlin-{name}"),
    };
    let packages: Vec<String> = order.iter().map(package).collect();
    for (layer, name) in order.iter().enumerate() {
        let manifest = std::fs::read_to_string(root().join("crates").join(name).join("Cargo.toml")).unwrap();
        let dependencies = manifest.split("[dev-dependencies]").next().unwrap();
        let depends_on =
            |package: &str| dependencies.lines().any(|line| line.split(['.', ' ']).next() == Some(package));
        for later_package in &packages[layer + 1..] {
            assert!(!depends_on(later_package), "{name} imports {later_package}, which is listed after it");
        }
        assert!(
            ["rng", "error"].contains(&name.as_str())
                || packages[..layer].iter().any(|earlier_package| depends_on(earlier_package)),
            "no dependency of {name} was found"
        );
    }
    let spot = std::fs::read_to_string(root().join("crates/spot/Cargo.toml")).unwrap();
    assert!(!spot.contains("dunlin-comm"), "the planner must not use sockets or clocks");
    let models = std::fs::read_to_string(root().join("crates/models/Cargo.toml")).unwrap();
    assert!(!models.contains("dunlin-comm"), "models must use only the engine's API");
}

/// Returns the segments that directly follow `prefix` in paths, including those in a `{...}` list.
fn segments_after<'a>(prefix: &str, text: &'a str) -> Vec<&'a str> {
    let mut found = Vec::new();
    for (at, _) in text.match_indices(prefix) {
        let rest = &text[at + prefix.len()..];
        let is_name = |c: char| c.is_alphanumeric() || c == '_';
        let name_length = |text: &'_ str| text.find(|c| !is_name(c)).unwrap_or(text.len());
        let Some(list) = rest.strip_prefix('{') else {
            found.push(&rest[..name_length(rest)]);
            continue;
        };
        let (mut depth, mut at_segment_start) = (0, true);
        for (offset, c) in list.char_indices() {
            match c {
                '}' if depth == 0 => break,
                '{' => depth += 1,
                '}' => depth -= 1,
                ',' if depth == 0 => at_segment_start = true,
                c if at_segment_start && is_name(c) => {
                    found.push(&list[offset..offset + name_length(&list[offset..])]);
                    at_segment_start = false;
                }
                _ => {}
            }
        }
    }
    found
}

/// Returns the dependencies of each top-level module. A re-export in `lib.rs` counts as the module that
/// defines it.
fn uses_between_modules(source: &Path) -> BTreeMap<String, BTreeSet<String>> {
    let module = |path: &Path| {
        let first = path.strip_prefix(source).unwrap().components().next().unwrap().as_os_str();
        first.to_str().unwrap().trim_end_matches(".rs").to_string()
    };
    let files: Vec<(String, String)> = sources(source)
        .into_iter()
        .filter(|(path, _)| !path.to_str().unwrap().contains("tests") && !path.ends_with("compat.rs"))
        .map(|(path, text)| {
            // Tests and links in comments are not dependencies.
            let code = text.split("#[cfg(test)]\nmod tests {").next().unwrap();
            let lines = code.lines().filter(|line| !line.trim_start().starts_with("//"));
            (module(&path), lines.collect::<Vec<_>>().join("\n"))
        })
        .collect();
    let names: BTreeSet<&str> = files.iter().map(|(name, _)| name.as_str()).collect();
    let library = files.iter().find(|(name, _)| name == "lib" || name == "main").unwrap();
    let mut defining_module = BTreeMap::new();
    for line in library.1.split(';').filter_map(|line| line.trim().strip_prefix("pub use ")) {
        let Some((module_name, items)) = line.split_once("::") else { continue };
        defining_module.extend(items.split(|c: char| !c.is_alphanumeric()).map(|name| (name, module_name)));
    }
    let mut uses: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
    for (name, text) in files.iter().filter(|(name, _)| *name != library.0) {
        let used = segments_after("crate::", text).into_iter().filter_map(|word| match names.get(word) {
            Some(module) => Some(*module),
            None => defining_module.get(word).copied().filter(|module| names.contains(module)),
        });
        uses.entry(name.clone()).or_default().extend(used.filter(|other| other != name).map(String::from));
    }
    uses
}

#[test]
fn modules_have_no_dependency_cycles() {
    for name in order() {
        let uses = uses_between_modules(&root().join("crates").join(&name).join("src"));
        let mut remaining = uses.clone();
        // Remove modules in topological order.
        while let Some(next) = remaining
            .keys()
            .find(|module| !uses[*module].iter().any(|used| remaining.contains_key(used)))
            .cloned()
        {
            remaining.remove(&next);
        }
        assert!(
            remaining.is_empty(),
            "{name}: these modules are in a cycle or depend on one: {remaining:#?}"
        );
        assert!(
            uses.len() < 6 || uses.values().any(|used| !used.is_empty()),
            "{name}: no module dependencies were found"
        );
    }
}

#[test]
fn the_workspace_does_not_use_renamed_modules() {
    let all = sources(&root().join("crates"));
    for (name, prefix) in [("dunlin", "dunlin::"), ("comm", "comm::"), ("pipeline", "dunlin_pipeline::")] {
        let compat = std::fs::read_to_string(root().join("crates").join(name).join("src/compat.rs")).unwrap();
        let aliases: Vec<&str> =
            compat.lines().filter_map(|line| line.strip_prefix("pub mod ")?.split(' ').next()).collect();
        assert!(!aliases.is_empty(), "{name}: no aliases were found");
        for (path, text) in &all {
            for segment in segments_after(prefix, text) {
                assert!(!aliases.contains(&segment), "{} uses the alias {prefix}{segment}", path.display());
            }
        }
    }
}

#[test]
fn clocks_and_randomness_are_confined_to_one_module_each() {
    let rules: [(&str, &[&str]); 5] = [
        ("Instant::now", &["os/src/time.rs"]),
        ("SystemTime::now", &["os/src/time.rs"]),
        ("thread::sleep", &["os/src/time.rs"]),
        ("rand_xoshiro", &["rng/src/lib.rs"]),
        ("rand::", &["comm/src/tls/config.rs"]), // keys must not be reproducible
    ];
    let mut seen = 0;
    let all = sources(&root().join("crates"));
    for (path, text) in all.iter().filter(|(path, _)| path.components().any(|part| part.as_os_str() == "src"))
    {
        for (word, allowed_files) in rules {
            let code = text.lines().filter(|line| !line.trim_start().starts_with("//"));
            let is_use = |line: &str, at: usize| !line[..at].ends_with(char::is_alphanumeric);
            let found = code.filter(|line| line.match_indices(word).any(|(at, _)| is_use(line, at))).count();
            let allowed = allowed_files.iter().any(|file| path.ends_with(file));
            assert!(found == 0 || allowed, "{} contains {word}", path.display());
            seen += found;
        }
    }
    assert!(seen >= 3, "the allowed uses were not found");
}

#[test]
fn the_spot_planner_performs_no_io() {
    let all = sources(&root().join("crates/spot/src"));
    for (path, text) in all.iter().filter(|(path, _)| !path.ends_with("tests.rs")) {
        for word in ["std::fs", "std::net", "std::thread", "std::process", "std::env", "std::time"] {
            assert!(!text.contains(word), "{} uses {word}", path.display());
        }
    }
}

#[test]
fn comm_contains_no_machine_learning_terms() {
    for (path, text) in sources(&root().join("crates/comm/src")) {
        for word in ["gradient", "epoch", "learning rate", "dunlin::"] {
            let text = text.to_lowercase().replace("unix_epoch", "1970");
            assert!(!text.contains(word), "{} mentions {word}", path.display());
        }
    }
}

/// A test file that `main.rs` does not declare would never be compiled.
#[test]
fn every_test_file_is_declared() {
    for tests in ["crates/dunlin/tests", "crates/cli/tests", "crates/comm/tests", "crates/spot/tests"]
        .map(|directory| root().join(directory))
    {
        let main_source = std::fs::read_to_string(tests.join("main.rs")).unwrap();
        for path in std::fs::read_dir(&tests).unwrap().flatten().map(|entry| entry.path()) {
            let name = path.file_stem().unwrap().to_string_lossy().into_owned();
            if path.extension().is_some_and(|extension| extension == "rs") && name != "main" {
                assert!(main_source.contains(&format!("mod {name};\n")), "{}", path.display());
            }
        }
    }
}
