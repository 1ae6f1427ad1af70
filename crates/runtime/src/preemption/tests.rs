//! Tests of the preemption notice pollers against loopback mocks that follow the providers' documentation.

use super::mock::Mock;
use super::*;
use dunlin::comm::time::sleep;
use serde_json::json;
use std::io::{Read, Write};
use std::net::TcpListener;

fn source(text: &str) -> NoticeSource {
    text.parse().unwrap()
}

/// Returns a mock service and a poller for the named provider that queries it.
fn mock_and_poller(name: &str) -> (Mock, Box<dyn Poller>) {
    let mock = Mock::start().unwrap();
    let source = mock.redirect(&source(name));
    let poller = (source.provider.new_poller)(&source.address).unwrap();
    (mock, poller)
}

#[test]
fn parses_sources_and_rejects_invalid_ones() {
    for (text, address) in [
        ("aws", "http://169.254.169.254"),
        ("gcp", "http://metadata.google.internal"),
        ("azure", "http://169.254.169.254"),
        ("azure=http://127.0.0.1:80/", "http://127.0.0.1:80"),
        ("aws=http://[::1]:8000", "http://[::1]:8000"),
        ("kubernetes", ""),
        ("slurm", ""),
    ] {
        assert_eq!(source(text).address, address, "{text}");
    }
    for (text, expected) in [
        ("", "expected one of aws, gcp, azure, kubernetes, slurm"),
        ("asw", "did you mean aws?"),
        ("slurm=http://a", "does not accept an address"),
        ("aws=", "expected aws=http://HOST:PORT"),
        ("aws=127.0.0.1:80", "expected aws=http://HOST:PORT"),
        ("gcp=file:///etc/passwd", "expected gcp=http://HOST:PORT"),
        ("gcp=https://a", "expected gcp=http://HOST:PORT"),
        ("gcp=http://a/b", "expected gcp=http://HOST:PORT"),
        ("gcp=http://me@a", "expected gcp=http://HOST:PORT"),
    ] {
        let error = text.parse::<NoticeSource>().unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn every_provider_reports_a_notice_and_its_withdrawal() {
    for (name, seconds) in [("aws", 120.0), ("gcp", 30.0), ("azure", 30.0)] {
        let (mock, mut poller) = mock_and_poller(name);
        assert_eq!(poller.poll(), Ok(Status::default()), "{name}");
        mock.schedule_preemption(seconds);
        let preemption =
            poller.poll().unwrap().preemption.unwrap_or_else(|| panic!("{name} should report the notice"));
        let remaining = preemption.time.unwrap() - unix_time();
        assert!((seconds - 10.0..=seconds).contains(&remaining), "{name}: {remaining} s");
        mock.withdraw();
        assert_eq!(poller.poll(), Ok(Status::default()), "{name}");
    }
}

#[test]
fn aws_renews_expired_token_and_reports_rebalance_recommendation() {
    let (mock, mut poller) = mock_and_poller("aws");
    assert_eq!(poller.poll(), Ok(Status::default()));
    mock.expire_tokens();
    mock.set_item("events/recommendations/rebalance", json!({"noticeTime": "2020-10-27T08:22:00Z"}));
    let status = poller.poll().unwrap();
    assert!(status.preemption.is_none() && status.risk_reason.is_some(), "{status:?}");
}

#[test]
fn aws_falls_back_to_requests_without_a_token() {
    let (mock, mut poller) = mock_and_poller("aws");
    mock.use_imds_v1();
    assert_eq!(poller.poll(), Ok(Status::default()));
    mock.schedule_preemption(120.0);
    assert!(poller.poll().unwrap().preemption.is_some());
}

/// Returns how the named provider reacts to `body` at the metadata path that ends with `path`.
fn reaction(name: &str, path: &'static str, body: impl ToString) -> &'static str {
    let (mock, mut poller) = mock_and_poller(name);
    mock.set_item(path, body);
    match poller.poll().unwrap() {
        Status { preemption: Some(_), .. } => "drain",
        Status { risk_reason: Some(_), .. } => "warn",
        _ => "ignore",
    }
}

/// Returns the HTTP date that is `minutes` from now.
fn date_in(minutes: f64) -> String {
    date::format_http((unix_time() + 60.0 * minutes) as u64)
}

#[test]
fn aws_drains_for_scale_in_and_imminent_maintenance() {
    for (state, expected) in [("InService", "ignore"), ("Terminated", "drain"), ("Warmed:Stopped", "drain")] {
        assert_eq!(reaction("aws", "autoscaling/target-lifecycle-state", state), expected, "{state}");
    }
    let event = |code: &str, state: &str, minutes: f64| {
        // These dates have no weekday.
        let [start, end] = [minutes, minutes + 120.0].map(|minutes| date_in(minutes).split_off(5));
        json!({"Code": code, "State": state, "NotBefore": start, "NotAfter": end})
    };
    for (events, expected) in [
        (json!([event("system-reboot", "active", 5.0)]), "drain"),
        (json!([event("instance-stop", "active", -5.0)]), "drain"),
        (json!([event("instance-retirement", "active", 20_000.0)]), "warn"),
        (
            json!([event("instance-stop", "active", 20_000.0), event("instance-reboot", "active", 5.0)]),
            "drain",
        ),
        (json!([event("system-reboot", "canceled", 5.0)]), "ignore"),
        (json!([event("system-reboot", "active", -200.0)]), "ignore"),
        (json!([event("system-maintenance", "active", 5.0)]), "ignore"),
    ] {
        assert_eq!(reaction("aws", "events/maintenance/scheduled", &events), expected, "{events}");
    }
}

#[test]
fn azure_drains_for_events_that_end_processes() {
    for (kind, minutes, expected) in [
        ("Reboot", 14.0, "drain"),
        ("Redeploy", 10.0, "drain"),
        ("Redeploy", 10_000.0, "warn"),
        ("Freeze", 1.0, "ignore"),
    ] {
        let event = json!({"EventType": kind, "Resources": ["mock_0"], "NotBefore": date_in(minutes)});
        assert_eq!(reaction("azure", "scheduledevents", json!({"Events": [event]})), expected, "{kind}");
    }
}

#[test]
fn gcp_drains_for_maintenance_unless_the_vm_migrates() {
    assert_eq!(reaction("gcp", "maintenance-event", "TERMINATE_ON_HOST_MAINTENANCE"), "drain");
    assert_eq!(reaction("gcp", "maintenance-event", "MIGRATE_ON_HOST_MAINTENANCE"), "ignore");
}

#[test]
fn listener_reports_each_change_once() {
    let mock = Mock::start().unwrap();
    let listener = NoticeListener::start(&mock.redirect(&source("gcp"))).unwrap();
    let next = || {
        let clock = Clock::start();
        loop {
            if let Some(event) = listener.next() {
                return event;
            }
            assert!(clock.now().seconds() < 60.0, "timed out waiting for an event");
            sleep(Duration::from_millis(5));
        }
    };
    assert_eq!(listener.next(), None);
    mock.send_notice(&source("gcp"));
    let event = next();
    assert!(
        matches!(event, PreemptionEvent::Preemption { seconds_left: Some(seconds), .. } if seconds > 20.0),
        "{event:?}"
    );
    mock.withdraw();
    assert_eq!(next(), PreemptionEvent::Withdrawn);
}

#[test]
fn only_status_changes_produce_events() {
    let preemption = |reason: &str| Status {
        preemption: Some(Preemption { time: None, reason: reason.into() }),
        risk_reason: None,
    };
    let (healthy, at_risk) =
        (Status::default(), Status { preemption: None, risk_reason: Some("crowded".into()) });
    assert_eq!(
        status_events(&healthy, &preemption("a")),
        [PreemptionEvent::Preemption { seconds_left: None, reason: "a".into() }]
    );
    assert_eq!(status_events(&preemption("a"), &preemption("b")), []);
    assert_eq!(status_events(&healthy, &at_risk), [PreemptionEvent::AtRisk { reason: "crowded".into() }]);
    assert_eq!(status_events(&at_risk, &healthy), []);
    assert_eq!(
        status_events(&preemption("a"), &at_risk),
        [PreemptionEvent::Withdrawn, PreemptionEvent::AtRisk { reason: "crowded".into() }]
    );
}

#[test]
fn each_polling_failure_is_logged_once() {
    let (source, mut failures) = (source("aws=http://127.0.0.1:1"), FailureLog::default());
    let mut record = |result| failures.record(&source, &result, 2.0).unwrap_or_default();
    let unavailable = || Err(PollError::Unavailable("timeout".into()));
    let first = record(unavailable());
    for part in ["aws is not responding at http://127.0.0.1:1", "timeout", "after 2.0 s", "EC2"] {
        assert!(first.contains(part), "{first}");
    }
    assert_eq!(record(unavailable()), "");
    assert_eq!(record(Ok(Status::default())), "aws is responding now");
    assert!(record(Err(PollError::UnexpectedResponse("status 200, \"<html>\"".into()))).contains("<html>"));
    assert_eq!(record(Err(PollError::UnexpectedResponse("status 418".into()))), "");
    // A brief outage of a service that has responded before is not logged.
    let logged: Vec<bool> = (0..5).map(|_| !record(unavailable()).is_empty()).collect();
    assert_eq!(logged, [false, false, true, false, false]);
}

/// Starts a loopback server that answers one request with `text`, and returns its URL.
fn server(text: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = format!("http://{}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().unwrap();
        let _ = stream.read(&mut [0; 4096]); // the request is ignored
        let _ = stream.write_all(text.as_bytes()); // the client may disconnect early
    });
    address
}

#[test]
fn invalid_responses_are_poll_errors() {
    let poll = |address: &str| {
        let source = source(&format!("gcp={address}"));
        (source.provider.new_poller)(&source.address).unwrap().poll().unwrap_err()
    };
    let poll_with_response = |head: &str, text: &str| {
        poll(&server(format!("HTTP/1.1 {head}\r\nContent-Length: {}\r\n\r\n{text}", text.len())))
    };
    let page = poll_with_response("200 OK", "<html>Log in\nfirst");
    assert_eq!(page, PollError::UnexpectedResponse("status 200, \"<html>Log in\\nfirst\"".into()));
    assert_eq!(poll_with_response("503 -", ""), PollError::Unavailable("status 503".into()));
    let oversized = poll_with_response("200 OK", &"x".repeat(2 << 20));
    assert!(
        matches!(&oversized, PollError::UnexpectedResponse(excerpt) if excerpt.contains("more than")),
        "{oversized:?}"
    );
    // Redirects are not followed.
    let redirect_target = server("HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\nTRUE".into());
    let redirected = poll_with_response(&format!("302 Found\r\nLocation: {redirect_target}/"), "");
    assert!(
        matches!(&redirected, PollError::UnexpectedResponse(excerpt) if excerpt.contains("302")),
        "{redirected:?}"
    );
    // Nothing listens on a port that was just released.
    let unused = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    std::assert_matches!(poll(&format!("http://{unused}")), PollError::Unavailable(_));
}
