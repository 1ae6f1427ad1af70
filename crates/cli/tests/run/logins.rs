//! Logins as real hosts have them: startup messages, other shells, aliases, and transfers that fail.

use super::{LOGIN, begin, folder};
use crate::common::{Folder, Ran, addresses};
use std::os::unix::fs::{PermissionsExt, symlink};
use std::path::PathBuf;
use std::process::Command;

const TRAIN: &str = "train mf --train r.tsv --epochs 2 --strategy rotation --lanes 3";

/// Runs [`TRAIN`] on the hosts with the launcher's `options`, writing to `out`.
fn launch(folder: &Folder, options: &[&str], out: &str) -> Ran {
    let train: Vec<&str> = TRAIN.split(' ').collect();
    folder.run(
        &[&["run", "--hosts", "hosts.txt"], options, &["--"], &train, &["--json", "--out", out]].concat(),
    )
}

/// Asserts that the model in `out` equals one trained locally.
fn assert_model(folder: &Folder, out: &str) {
    if !folder.path("local").exists() {
        folder.say(&format!("{TRAIN} --quiet --out local")).exits(0);
    }
    let model = |out: &str| std::fs::read(folder.path(out).join("model.safetensors")).unwrap();
    assert!(model("local") == model(out), "{out} differs from the local model");
}

fn write_executable(folder: &Folder, name: &str, script: &str) {
    std::fs::create_dir_all(folder.path("bin")).unwrap();
    let name = format!("bin/{name}");
    folder.write(&name, format!("#!/bin/sh\n{script}"));
    std::fs::set_permissions(folder.path(&name), std::fs::Permissions::from_mode(0o755)).unwrap();
}

fn entries(folder: &Folder, directory: &str) -> Vec<PathBuf> {
    std::fs::read_dir(folder.path(directory)).unwrap().map(|entry| entry.unwrap().path()).collect()
}

#[test]
fn login_messages_reach_neither_downloads_nor_json_output() {
    let folder = folder();
    folder.write("login.sh", format!("printf 'note: modules loaded\\nabsent\\nno newline'\n{LOGIN}"));
    let ran = launch(&folder, &["--ssh", "sh login.sh"], "out").exits(0);
    assert_eq!(serde_json::from_str::<serde_json::Value>(&ran.out).unwrap()["model"], "mf");
    assert_model(&folder, "out");
    let ran = folder.run(&["doctor", "--hosts", "hosts.txt", "--ssh", "sh login.sh"]);
    assert!(ran.out.contains("Mbit/s"), "{ran}");
}

#[test]
fn a_login_that_skips_the_command_is_an_error() {
    launch(&folder(), &["--ssh", "true"], "out").exits(2).tells(&["without running the command"]);
}

#[test]
fn a_damaged_download_keeps_the_remote_model() {
    for damage in ["head -c 3000", "LC_ALL=C sed s/F32/F33/"] {
        let folder = folder();
        let login = format!(
            "case $2 in *'-cf - .'*) sh login.sh \"$@\" | {damage};; *) exec sh login.sh \"$@\";; esac"
        );
        folder.write("faulty.sh", login);
        launch(&folder, &["--ssh", "sh faulty.sh"], "out")
            .exits(2)
            .tells(&["remote files were kept at localhost:"]);
        assert!(!folder.path("out/model.safetensors").exists());
        let kept =
            entries(&folder, "home-localhost/.cache/dunlin").into_iter().find(|path| path.is_dir()).unwrap();
        assert_model(&folder, kept.join("out").to_str().unwrap());
    }
}

#[test]
fn the_output_directory_of_a_run_file_is_downloaded() {
    let folder = folder();
    folder.write("job.toml", "model = 'mf'\nout = 'out'\n");
    begin(&folder, &TRAIN.replace("mf", "job.toml")).end().exits(0);
    assert_model(&folder, "out");
}

#[test]
fn any_login_shell_receives_arguments_unchanged() {
    let folder = folder();
    for shell in ["bash", "tcsh", "fish"] {
        if Command::new(shell).arg("--version").output().is_err() {
            eprintln!("{shell} is not installed; skipping it");
            continue;
        }
        folder.write("my login.sh", LOGIN.replace("exec sh", &format!("exec {shell}")));
        let out = format!("{shell}'s \"$HOME\" run!1 é");
        launch(&folder, &["--ssh", "sh 'my login.sh'"], &out).exits(0);
        assert_model(&folder, &out);
    }
}

#[test]
fn aliases_and_separate_addresses_are_resolved() {
    let folder = folder();
    // No name server is asked: the hosts know no alias.
    write_executable(&folder, "getent", "exit 2");
    let login = format!("test $1 = -G && exec echo 'hostname 127.0.0.1'\nPATH=$PWD/bin:$PATH\n{LOGIN}");
    write_executable(&folder, "ssh", &login);
    let free = addresses(2);
    folder.write("hosts.txt", format!("{}\nme@second {}\n", free[0].replace("127.0.0.1", "first"), free[1]));
    launch(&folder, &["--ssh", "sh bin/ssh"], "out").exits(0);
    assert_model(&folder, "out");
    folder.write("hosts.txt", "first\nsecond slots=2\n");
    launch(&folder, &["--ssh", "sh bin/ssh"], "other").exits(2).tells(&["hosts.txt:2: invalid host"]);
}

#[test]
fn linked_data_train_with_an_installed_program_in_another_directory() {
    let folder = folder();
    std::fs::rename(folder.path("r.tsv"), folder.path("target.tsv")).unwrap();
    symlink("target.tsv", folder.path("r.tsv")).unwrap();
    let options = [
        "--ssh",
        "sh login.sh",
        "--remote-dir",
        "~/my scratch",
        "--remote-program",
        env!("CARGO_BIN_EXE_dunlin"),
    ];
    launch(&folder, &options, "out").exits(0);
    assert_model(&folder, "out");
    assert_eq!(entries(&folder, "home-localhost"), [folder.path("home-localhost/my scratch")]);
    assert!(entries(&folder, "home-localhost/my scratch").is_empty(), "nothing was uploaded or left behind");
}

#[test]
fn inputs_that_collide_on_the_hosts_are_rejected() {
    let folder = folder();
    std::fs::create_dir_all(folder.path("a/b")).unwrap();
    folder.write("a/r.tsv", "u1\ti1\t3\n");
    begin(&folder, &format!("{TRAIN} --test a/b/../r.tsv")).end().exits(2).tells(&["same path on the hosts"]);
}

#[test]
fn local_ranks_get_the_variables_of_torchrun() {
    let threads = std::env::var("OMP_NUM_THREADS").unwrap_or("1".into());
    let script = "echo $OMP_NUM_THREADS $GROUP_RANK $ROLE_WORLD_SIZE";
    let ran = Folder::new().run(&["run", "-n", "2", "--", "sh", "-c", script]).exits(0);
    assert_eq!(ran.out, format!("{threads} 0 2\n").repeat(2));
}
