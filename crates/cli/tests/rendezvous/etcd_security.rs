//! Tests of an etcd server that requires TLS, a client certificate and a password.

use crate::common::etcd::Etcd;
use crate::common::{TIMEOUT_SECONDS, TIMEOUTS_VARIABLE, TestDir, addresses, processes};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use dunlin::comm::time::{Clock, sleep};
use rustix::process::Signal;
use serde_json::json;
use std::process::Command;
use std::time::Duration;

const TRAIN: &str = "train mf --train synth:mf?n=300&users=20&items=5 --set rate=0.001 --epochs 999999 \
                     --slow random:1:20 --lanes 1 --out run";
const PASSWORD: &str = "correct-horse";

/// Creates an authority, and a certificate that it has signed for both the server and its clients. The
/// certificate has no common name, which etcd's gateway would reject. Returns `None` without `openssl`.
fn create_certificates(dir: &TestDir) -> Option<()> {
    const KEY: &str = "-newkey rsa:2048 -nodes";
    dir.write("extensions", "subjectAltName=IP:127.0.0.1");
    for line in [
        format!("req -x509 {KEY} -subj /O=authority -keyout ca.key -out ca.pem"),
        format!("req {KEY} -subj /O=node -keyout node.key -out node.csr"),
        "x509 -req -in node.csr -CA ca.pem -CAkey ca.key -set_serial 1 -extfile extensions -out node.pem"
            .into(),
    ] {
        let output = Command::new("openssl").args(line.split(' ')).current_dir(dir.root()).output().ok()?;
        assert!(output.status.success(), "{output:?}");
    }
    Some(())
}

/// Enables authentication, with the user `trainer` for the keys that start with `dunlin`. Returns a root token.
fn enable_authentication(etcd: &Etcd) -> String {
    let clock = Clock::start();
    while etcd.request_as("", "auth/user/list", &json!({})).is_none() {
        assert!(clock.now().seconds() < TIMEOUT_SECONDS, "etcd did not start");
        sleep(Duration::from_millis(20));
    }
    let [key, range_end] = ["dunlin", "dunlio"].map(|key| BASE64_STANDARD.encode(key));
    let permission = json!({"permType": "READWRITE", "key": key, "range_end": range_end});
    let request = |endpoint: &str, body| etcd.request_as("", endpoint, &body).expect(endpoint);
    for name in ["root", "trainer"] {
        request("auth/user/add", json!({"name": name, "password": PASSWORD}));
        request("auth/role/add", json!({"name": name}));
        request("auth/user/grant", json!({"user": name, "role": name}));
    }
    request("auth/role/grant", json!({"name": "trainer", "perm": permission}));
    request("auth/enable", json!({}));
    request("auth/authenticate", json!({"name": "root", "password": PASSWORD}))["token"]
        .as_str()
        .unwrap()
        .into()
}

#[test]
fn tls_and_passwords_work_and_mistakes_in_them_are_reported() {
    let dir = TestDir::new();
    let Some((etcd, address)) = create_certificates(&dir).and_then(|()| Etcd::start_with_tls(&dir)) else {
        return eprintln!("SKIPPED: etcd with TLS: etcd or openssl is not installed (Debian: etcd-server)");
    };
    let root = enable_authentication(&etcd);
    let start = |url: &str, overrides: &[(&str, &str)]| {
        let files = [("ETCDCTL_CACERT", "ca.pem"), ("ETCDCTL_CERT", "node.pem"), ("ETCDCTL_KEY", "node.key")];
        let line = format!("spot run -n 1 --coordinator {url}/test -- {TRAIN}");
        etcd.start_client_with_env(&dir, &line, &[&files, overrides].concat())
    };
    let url = format!("etcds://{address}");
    for (overrides, message) in [
        (&[("ETCDCTL_USER", "trainer:wrong-horse")][..], "invalid user ID or password"),
        (&[], "user name is empty"),
        (&[("ETCDCTL_CACERT", "node.pem")], "cannot connect to etcd with TLS"),
        (&[("ETCDCTL_KEY", "ca.key")], "cannot be used with ETCDCTL_CERT=node.pem"),
        (&[("ETCDCTL_KEY", "absent.key")], "cannot read the file"),
    ] {
        let output = start(&url, overrides).wait().assert_exit(2).assert_error(&[message]);
        assert!(!output.err.contains("horse"), "{output}");
    }

    // The first member is down.
    let url = format!("etcds://trainer:{PASSWORD}@{},{address}", addresses(1)[0]);
    let mut machine = start(&url, &[(TIMEOUTS_VARIABLE, "lease=3,lease_renewal=0.2")]);
    machine.wait_for_stderr("\nepoch ");
    let worker = machine.wait_for_children(1)[0];
    let command_line = processes::all().iter().find(|process| process.pid == worker).unwrap().command_line();
    assert!(command_line.contains("etcds://") && !command_line.contains("horse"), "{command_line}");
    // Setting the password invalidates the user's tokens, so the leader needs a new one to release its lease.
    etcd.request_as(&root, "auth/user/changepw", &json!({"name": "trainer", "password": PASSWORD})).unwrap();
    machine.signal(Signal::TERM);
    let output = machine.wait().assert_exit(3).assert_error(&["training is incomplete"]);
    assert!(!output.err.contains("horse") && !output.err.contains("etcd rejected"), "{output}");
}
