use std::time::Duration;

use conduct_bundle_lib::{Environment, SignalError, Signalled, started, started_within};
use tokio::net::TcpListener;

use crate::node::{Node, response};

#[tokio::test]
async fn the_signal_is_the_same_as_that_of_other_libraries() {
    let node = Node::with_responses(&[&response("204 No Content", "", "")]).await;
    let signalled = started(&node.environment()).await;
    assert_eq!(signalled, Ok(Signalled::Sent));
    let requests = node.requests().remove(0);
    assert!(requests.starts_with("PUT /bundles/01dd0af?isStarted=true HTTP/1.1\r\n"));
    assert!(requests.contains("user-agent: TypesafeConductRBundleLib\r\n"));
}

#[tokio::test]
async fn the_signal_is_repeated_until_a_restarting_node_accepts_it() {
    // On 127.0.0.1 the server of another test could get the same port.
    let away = TcpListener::bind("127.0.0.2:0").await.expect("a port");
    let address = away.local_addr().expect("bound");
    drop(away); // The port is closed now.
    let environment = Environment::from_pairs([
        ("BUNDLE_ID", "01dd0af".to_owned()),
        ("CONDUCTR_STATUS", format!("http://{address}")),
    ]);
    let signal = tokio::spawn(async move { started(&environment).await });
    tokio::task::yield_now().await;
    let listener = TcpListener::bind(address).await.expect("the same port");
    let unready = response("503 Service Unavailable", "", "");
    let adopting = response("404 Not Found", "", "");
    let node = Node::on(listener, &[&unready, &adopting, &response("200 OK", "", "")]);
    assert_eq!(signal.await.expect("no panic"), Ok(Signalled::Sent));
    assert_eq!(node.requests().len(), 3);
}

#[tokio::test]
async fn a_refused_signal_is_not_repeated() {
    let node = Node::with_responses(&[&response("403 Forbidden", "", "")]).await;
    let error = started(&node.environment()).await.expect_err("refused");
    assert!(matches!(error, SignalError::Refused { status: 403, .. }));
    assert_eq!(node.requests().len(), 1);
}

#[tokio::test]
async fn the_error_names_the_address_and_the_last_failure() {
    let node = Node::with_responses(&[&response("500 Internal Server Error", "", "")]).await;
    let error = started_within(&node.environment(), Duration::from_secs(1)).await;
    let message = error.expect_err("never told").to_string();
    let address = node.address;
    assert!(
        message.contains(&format!("bundle 01dd0af at http://{address}/bundles/01dd0af"))
            && message.ends_with("the node responded with 500"),
        "{message}"
    );
    assert!(node.requests().len() > 1);
}

#[tokio::test]
async fn without_a_bundle_id_no_signal_is_sent() {
    let environment = Environment::from_pairs([("CONDUCTR_STATUS", "http://127.0.0.1:1")]);
    assert_eq!(started(&environment).await, Ok(Signalled::Unmanaged));
}

#[tokio::test]
async fn a_missing_status_service_is_reported_with_its_variable() {
    let environment = Environment::from_pairs([("BUNDLE_ID", "01dd0af")]);
    let message = started(&environment).await.expect_err("none").to_string();
    assert!(message.ends_with("CONDUCTR_STATUS is not set"), "{message}");
}
