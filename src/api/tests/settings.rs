//! `/settings`, and changes of the configuration that no member can use.

use super::openapi::obedient;
use super::{Served, map, primary};
use crate::tests::rest_config;
use crate::{AgentCommand, ConfigOutcome, Snapshot};
use hathi_config::{BasicAuth, Secret};
use serde_json::json;

/// The answer shows the local file, so reading it needs the login that writes need.
#[tokio::test]
async fn settings_need_the_login_of_writes() {
    let mut config = rest_config("127.0.0.1:0");
    config.authentication = Some(BasicAuth { username: "u".into(), password: Secret::new("p") });
    let served = obedient(config, primary()).await;
    for method in ["GET", "HEAD", "OPTIONS", "POST"] {
        let refused = served.send(method, "/settings", r#"{"ttl": 20}"#).await;
        assert_eq!(refused.status, 401, "{method}");
        let login = "Authorization: Basic dTpw\r\nContent-Length: 11\r\n";
        let answered = served.ask(method, "/settings", login, br#"{"ttl": 20}"#).await;
        assert_eq!(answered.status, 200, "{method}");
    }
}

/// A change that no member can use is stored only with `?force=true`.
#[tokio::test]
async fn a_useless_change_needs_force() {
    let mut served = Served::new(primary()).await;
    let mut commands = std::mem::replace(&mut served.commands, tokio::sync::mpsc::channel(1).1);
    for (query, expected) in [
        ("", false),
        ("?force=true", true),
        ("?force=no", false),
        ("?force=flase", false),
        ("?lag=1", false),
    ] {
        for method in ["PATCH", "PUT"] {
            let target = format!("/config{query}");
            let (reply, ()) = tokio::join!(served.send(method, &target, r#"{"x": 1}"#), async {
                match commands.recv().await {
                    Some(
                        AgentCommand::PatchConfig { document, force, reply }
                        | AgentCommand::PutConfig { document, force, reply },
                    ) => {
                        assert_eq!(force, expected, "{method} {target}");
                        let why = vec!["postgresql.parameters.x: \"1\" is left out".to_owned()];
                        let outcome = if force {
                            ConfigOutcome::Stored { document, objections: why }
                        } else {
                            ConfigOutcome::RefusedByAll(why)
                        };
                        reply.send(outcome).expect("it waits");
                    }
                    other => panic!("{other:?}"),
                }
            });
            assert_eq!(reply.status, if expected { 200 } else { 422 }, "{method} {target}");
            assert_eq!(reply.body.contains("parameters.x: \"1\" is left out"), !expected);
        }
    }
}

#[tokio::test]
async fn refused_settings_are_shown() {
    let refused = "postgresql.parameters.x: \"1\" is left out".to_owned();
    for refused_settings in [Vec::new(), vec![refused]] {
        let served =
            Served::new(Snapshot { refused_settings: refused_settings.clone(), ..primary() }).await;
        let shown = map(&served.get("/patroni").await.body);
        let shown = shown.get("refused_settings").cloned();
        assert_eq!(shown, (!refused_settings.is_empty()).then(|| refused_settings.into()));
    }
}

/// Unknown slots and passwords that are not in force are shown, and nothing if there are none.
#[tokio::test]
async fn what_an_operator_has_to_see_to_is_shown() {
    for (slots, users) in [(vec![], vec![]), (vec!["old".to_owned()], vec!["superuser"])] {
        let (unknown_slots, awaited_passwords) = (slots.clone(), users.clone());
        let snapshot = primary().with_status(|it| it.unknown_slots = unknown_slots);
        let served = Served::new(Snapshot { awaited_passwords, ..snapshot }).await;
        let shown = map(&served.get("/patroni").await.body);
        for (key, expected) in
            [("unknown_slots", json!(slots)), ("awaited_passwords", json!(users))]
        {
            let expected = Some(expected).filter(|expected| *expected != json!([]));
            assert_eq!(shown.get(key), expected.as_ref(), "{key}");
        }
    }
}
