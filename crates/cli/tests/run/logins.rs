//! Tests of realistic SSH logins: startup messages, other shells, aliases, and transfers that fail.

use super::{LOGIN_SCRIPT, start_remote, test_dir};
use crate::common::{ProcessOutput, TestDir, addresses};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

const TRAIN: &str = "train mf --train r.tsv --epochs 2 --strategy rotation --lanes 3";

/// Runs [`TRAIN`] on the hosts with the launcher's `options`, writing to `out`.
fn launch(dir: &TestDir, options: &[&str], out: &str) -> ProcessOutput {
    let train: Vec<&str> = TRAIN.split(' ').collect();
    dir.run(&[&["run", "--hosts", "hosts.txt"], options, &["--"], &train, &["--json", "--out", out]].concat())
}

/// Asserts that the model in `out` equals one trained locally.
fn assert_model(dir: &TestDir, out: &str) {
    if !dir.path("local").exists() {
        dir.run_line(&format!("{TRAIN} --quiet --out local")).assert_exit(0);
    }
    assert!(dir.model("local") == dir.model(out), "{out} differs from the local model");
}

fn write_executable(dir: &TestDir, name: &str, script: &str) {
    std::fs::create_dir_all(dir.path("bin")).unwrap();
    let name = format!("bin/{name}");
    dir.write(&name, format!("#!/bin/sh\n{script}"));
    std::fs::set_permissions(dir.path(&name), std::fs::Permissions::from_mode(0o755)).unwrap();
}

fn entries(dir: &TestDir, directory: &str) -> Vec<PathBuf> {
    std::fs::read_dir(dir.path(directory)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn login_messages_reach_neither_downloads_nor_json_output() {
    let dir = test_dir();
    dir.write("login.sh", format!("printf 'note: modules loaded\\nabsent\\nno newline'\n{LOGIN_SCRIPT}"));
    let output = launch(&dir, &["--ssh", "sh login.sh"], "out").assert_exit(0);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&output.out).unwrap()["model"], "mf");
    assert_model(&dir, "out");
    let output = dir.run(&["doctor", "--hosts", "hosts.txt", "--ssh", "sh login.sh"]);
    assert!(output.out.contains("Mbit/s"), "{output}");
}

#[test]
fn a_login_that_skips_the_command_is_an_error() {
    launch(&test_dir(), &["--ssh", "true"], "out")
        .assert_exit(2)
        .assert_error(&["without running the command"]);
}

#[test]
fn a_damaged_download_keeps_the_remote_model() {
    for damage in ["head -c 3000", "LC_ALL=C sed s/F32/F33/"] {
        let dir = test_dir();
        let login = format!(
            "case $2 in *'-cf - .'*) sh login.sh \"$@\" | {damage};; *) exec sh login.sh \"$@\";; esac"
        );
        dir.write("faulty.sh", login);
        launch(&dir, &["--ssh", "sh faulty.sh"], "out")
            .assert_exit(2)
            .assert_error(&["remote files were kept at localhost:"]);
        assert!(!dir.path("out/model.safetensors").exists());
        let remote_dir =
            entries(&dir, "home-localhost/.cache/dunlin").into_iter().find(|path| path.is_dir()).unwrap();
        assert_model(&dir, remote_dir.join("files/out").to_str().unwrap());
    }
}

#[test]
fn the_output_directory_of_a_run_file_is_downloaded() {
    let dir = test_dir();
    dir.write("job.toml", "model = 'mf'\nout = 'out'\n");
    start_remote(&dir, &TRAIN.replace("mf", "job.toml")).wait().assert_exit(0);
    assert_model(&dir, "out");
}

#[test]
fn a_download_never_overwrites_unrelated_local_files() {
    let dir = test_dir();
    std::fs::create_dir(dir.path("data")).unwrap();
    dir.write("data/users.tsv", "mine");
    let hosts = std::fs::read(dir.path("hosts.txt")).unwrap();
    launch(&dir, &["--ssh", "sh login.sh"], "data").assert_exit(2).assert_error(&["users.tsv"]);
    launch(&dir, &["--ssh", "sh login.sh"], ".").assert_exit(2).assert_error(&["directory name"]);
    assert_eq!(std::fs::read(dir.path("data/users.tsv")).unwrap(), b"mine");
    assert_eq!(std::fs::read(dir.path("hosts.txt")).unwrap(), hosts);
}

#[test]
fn any_login_shell_receives_arguments_unchanged() {
    let dir = test_dir();
    for shell in ["bash", "tcsh", "fish"] {
        if Command::new(shell).arg("--version").output().is_err() {
            eprintln!("{shell} is not installed; skipping it");
            continue;
        }
        dir.write("my login.sh", LOGIN_SCRIPT.replace("exec sh", &format!("exec {shell}")));
        let out = format!("{shell}'s \"$HOME\" run!1 é");
        launch(&dir, &["--ssh", "sh 'my login.sh'"], &out).assert_exit(0);
        assert_model(&dir, &out);
    }
}

#[test]
fn aliases_and_separate_addresses_are_resolved() {
    let dir = test_dir();
    // Replace `getent`, so that the hosts resolve no alias and no name server is queried.
    write_executable(&dir, "getent", "exit 2");
    let login =
        format!("test $1 = -G && exec echo 'hostname 127.0.0.1'\nPATH=$PWD/bin:$PATH\n{LOGIN_SCRIPT}");
    write_executable(&dir, "ssh", &login);
    let free = addresses(2);
    dir.write("hosts.txt", format!("{}\nme@second {}\n", free[0].replace("127.0.0.1", "first"), free[1]));
    launch(&dir, &["--ssh", "sh bin/ssh"], "out").assert_exit(0);
    assert_model(&dir, "out");
    dir.write("hosts.txt", "first\nsecond slots=2\n");
    launch(&dir, &["--ssh", "sh bin/ssh"], "other")
        .assert_exit(2)
        .assert_error(&["hosts.txt:2: invalid host"]);
}

#[test]
fn symlinked_data_works_with_a_custom_remote_dir_and_program() {
    let dir = test_dir();
    std::fs::rename(dir.path("r.tsv"), dir.path("target.tsv")).unwrap();
    symlink("target.tsv", dir.path("r.tsv")).unwrap();
    let options = [
        "--ssh",
        "sh login.sh",
        "--remote-dir",
        "~/my scratch",
        "--remote-program",
        env!("CARGO_BIN_EXE_dunlin"),
    ];
    launch(&dir, &options, "out").assert_exit(0);
    assert_model(&dir, "out");
    assert_eq!(entries(&dir, "home-localhost"), [dir.path("home-localhost/my scratch")]);
    assert!(entries(&dir, "home-localhost/my scratch").is_empty(), "nothing was uploaded or left behind");
}

#[test]
fn directories_and_patterns_select_the_same_files_on_the_hosts() {
    let dir = test_dir();
    for name in ["job/data", "data", "other/place"] {
        std::fs::create_dir_all(dir.path(name)).unwrap();
    }
    let ratings = dir.text("r.tsv");
    dir.write("job/data/r.tsv", &ratings).write("job/r.txt", &ratings).write("data/test.tsv", "u1\ti2\t3\n");
    let run_in = |directory: &str, arguments: &[&str]| {
        let mut command = Command::new(env!("CARGO_BIN_EXE_dunlin"));
        let output = command.args(arguments).current_dir(dir.path(directory)).output().unwrap();
        assert!(output.status.success(), "{output:?}");
    };
    let absolute = dir.path("*/data/r.tsv").display().to_string();
    let launcher = ["run", "--hosts", "../hosts.txt", "--ssh", "sh ../login.sh", "--"];
    for (source, out) in [("data", "a"), ("*.txt", "b"), (&absolute, "c")] {
        let train = TRAIN.split(' ').map(|word| if word == "r.tsv" { source } else { word });
        let output = ["--test", "../data/test.tsv", "--out", &format!("../{out}")].map(String::from);
        run_in(
            "job",
            &Vec::from_iter(launcher.into_iter().chain(train).chain(output.iter().map(String::as_str))),
        );
        assert_model(&dir, out);
        // This reads the training data at its recorded location.
        run_in("other/place", &["recommend", &format!("../../{out}"), "u1"]);
    }
}

#[test]
fn a_parent_that_the_hosts_cannot_read_is_rejected() {
    let dir = test_dir();
    dir.run_line(&format!("{TRAIN} --out parent")).assert_exit(0);
    start_remote(&dir, &format!("{TRAIN} --from parent"))
        .wait()
        .assert_exit(2)
        .assert_error(&["is not uploaded"]);
}

#[test]
fn local_ranks_get_the_variables_of_torchrun() {
    let threads = std::env::var("OMP_NUM_THREADS").unwrap_or("1".into());
    let script = "echo $OMP_NUM_THREADS $GROUP_RANK $ROLE_WORLD_SIZE";
    let output = TestDir::new().run(&["run", "-n", "2", "--", "sh", "-c", script]).assert_exit(0);
    assert_eq!(output.out, format!("{threads} 0 2\n").repeat(2));
}
