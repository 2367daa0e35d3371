//! What hathi ctl does only in a terminal: views that are drawn in place, questions, an editor, and colours.

use super::records;
use super::scripted_members::ScriptedMembers;
use super::terminal::Terminal;
use hathi_test_support::Cluster;
use serde_json::{Value, json};

/// A watch draws the cluster in place of the last one as soon as it changes, long before the
/// next round, and ends by Ctrl-C.
#[tokio::test]
async fn a_watch_is_drawn_in_place() {
    let cluster = records::without_agents().await;
    drop(ScriptedMembers::start(&cluster, "demo").await);
    for command in ["list demo --watch 3600", "topology demo --watch 3600"] {
        let terminal = Terminal::start(&cluster, command, &[]).await;
        terminal.shows(&["Cluster: demo (7277694203142172922)", "streaming"]).await;
        set_config(&cluster, &json!({"pause": true})).await;
        terminal.shows(&["Maintenance mode: on"]).await;
        set_config(&cluster, &json!({})).await;
        let screen =
            terminal.waits("no old line", |screen| !screen.contains("Maintenance mode")).await;
        assert_eq!(screen.matches("Cluster: demo").count(), 1, "{screen}");
        terminal.press("C-c").await;
        assert_eq!(terminal.ended().await, 1);
        terminal.shows(&["Aborted!"]).await;
    }
}

async fn set_config(cluster: &Cluster, config: &Value) {
    records::write(cluster, "demo/config", config).await;
}

/// Enter takes the default of a question, and the plan stands before the last one.
#[tokio::test]
async fn questions_show_their_defaults_and_the_plan() {
    let cluster = records::without_agents().await;
    let _members = ScriptedMembers::start(&cluster, "demo").await;
    let terminal = Terminal::start(&cluster, "switchover demo", &[]).await;
    for (question, answer) in [
        ("Primary [a]: ", ""),
        ("Candidate ['b', 'c'] []: ", "b"),
        (" [now]: ", ""),
        (
            "Are you sure you want to switchover cluster demo, demoting current leader a? [y/N]: ",
            "",
        ),
    ] {
        terminal.shows(&[question.trim_end()]).await;
        terminal.enter(answer).await;
    }
    assert_eq!(terminal.ended().await, 1);
    let screen = terminal.shows(&["Error: Aborting switchover"]).await;
    let places = ["Plan of the switchover:", "  next leader: b", "Are you sure"];
    let places = places.map(|text| screen.find(text));
    assert!(places[0].is_some() && places.is_sorted(), "{screen}");
}

/// Ctrl-C ends a question and a wait, and a password is not shown.
#[tokio::test]
async fn a_command_can_be_interrupted() {
    let cluster = records::without_agents().await;
    let _members = ScriptedMembers::start(&cluster, "demo").await;
    let question = Terminal::start(&cluster, "reload demo", &[]).await;
    question.shows(&["Are you sure you want to reload members a, b, c? [y/N]:"]).await;
    question.press("C-c").await;
    assert_eq!(question.ended().await, 1);
    question.shows(&["Aborted!"]).await;

    let wait = Terminal::start(&cluster, "demote-cluster demo --host 10.0.0.9 --force", &[]).await;
    wait.shows(&[
        "writes stop until the cluster is promoted again",
        " cluster is unlocked: False, leader role: primary",
    ])
    .await;
    wait.press("C-c").await;
    assert_eq!(wait.ended().await, 1);
    wait.shows(&["The change is stored: demo goes on with its demotion", "Aborted!"]).await;

    let password = Terminal::start(&cluster, "query demo --password -c 'SELECT 1'", &[]).await;
    password.shows(&["Password:"]).await;
    password.enter("top-secret").await;
    assert_eq!(password.ended().await, 1);
    let screen = password.shows(&["ERROR, SQLSTATE: connection failed"]).await;
    assert!(!screen.contains("top-secret"), "{screen}");
}

/// An editor for one change: it shows the file, and takes a command of sed.
const EDITOR: &str = r#"
cat "$2"
printf 'sed %s> ' "$1"
read -r change
sed -i "$change" "$2"
"#;

/// The editor opens again after a mistake, the difference has colours,
/// and a change of another client is kept.
#[tokio::test]
async fn a_configuration_is_edited() {
    let cluster = records::without_agents().await;
    drop(ScriptedMembers::start(&cluster, "demo").await);
    let file = cluster.dir().join("line editor");
    std::fs::write(&file, EDITOR).expect("an editor");
    // `patronictl` would look for a program of this whole name.
    let editor = format!("sh '{}' --once", file.display());
    let terminal = Terminal::start(&cluster, "edit-config demo", &[("EDITOR", &editor)]).await;
    terminal.shows(&["ttl: 30", "sed --once>"]).await;
    terminal.enter("s/^ttl: .*/ttl: [20/").await;
    let is_opened_again = |screen: &str| screen.matches("sed --once>").count() == 2;
    let screen = terminal.waits("the editor once more", is_opened_again).await;
    assert!(screen.contains("#! line ") && screen.contains("to give up"), "{screen}");
    terminal.enter("s/^ttl: .*/ttl: 20/").await;
    asks_after(&terminal, "+ttl: 20").await;
    let screen = terminal.screen_with_colours().await;
    assert!(screen.contains("\x1b[31m-ttl: 30"), "{screen:?}");
    assert!(screen.contains("\x1b[32m+ttl: 20"), "{screen:?}");
    set_config(&cluster, &json!({"ttl": 30, "loop_wait": 5, "retry_timeout": 10})).await;
    terminal.enter("y").await;
    let screen = asks_after(&terminal, "With your changes:").await;
    assert!(screen.contains("Another client changed the configuration meanwhile:"), "{screen}");
    terminal.enter("y").await;
    assert_eq!(terminal.ended().await, 0);
    terminal.shows(&["Configuration changed"]).await;
    let stored = records::read(&cluster, "demo/config").await;
    assert_eq!(stored, Some(json!({"ttl": 20, "loop_wait": 5, "retry_timeout": 10})));

    let no_colour = [("NO_COLOR", "1")];
    let terminal = Terminal::start(&cluster, "edit-config demo -s ttl=25", &no_colour).await;
    let screen = asks_after(&terminal, "+ttl: 25").await;
    assert_eq!(terminal.screen_with_colours().await, screen);
}

/// Waits until the question stands below this text and below all warnings, and returns what the terminal shows.
async fn asks_after(terminal: &Terminal<'_>, text: &str) -> String {
    let question = "Apply these changes? [y/N]:";
    let asks = |screen: &str| screen.contains(text) && screen.trim_end().ends_with(question);
    terminal.waits(&format!("a question after {text:?}"), asks).await
}

mod quick {
    use super::*;

    /// The cluster is drawn on 80 columns, a key sends its request after a yes, and the terminal is as before
    /// once the program ends.
    #[tokio::test]
    async fn top_shows_a_cluster_and_takes_requests() {
        let cluster = records::without_agents().await;
        let members = ScriptedMembers::start(&cluster, "demo").await;
        let terminal = Terminal::start(&cluster, "top demo", &[]).await;
        let screen = terminal.shows(&["a leads, 2 standbys stream", "+ c", "q quit"]).await;
        assert!(screen.lines().all(|line| line.trim_end().chars().count() <= 80), "{screen}");
        // A change is drawn as soon as the DCS tells of it.
        records::write(&cluster, "demo/leader", &json!("b")).await;
        terminal.shows(&["b became the leader"]).await;
        terminal.press("p").await;
        terminal.shows(&["Pause the cluster?", "y: yes   n: no"]).await;
        terminal.press("n").await;
        terminal.shows(&["q quit"]).await;
        assert!(members.take_requests().iter().all(|request| request.line.starts_with("GET ")));
        terminal.press("p").await;
        terminal.shows(&["Pause the cluster?"]).await;
        terminal.press("y").await;
        terminal.shows(&["Success: cluster management is paused"]).await;
        let requests = members.take_requests();
        let pause = requests.iter().find(|request| request.line == "PATCH /config");
        assert_eq!(
            pause.map(|request| &request.body),
            Some(&json!({"pause": true})),
            "{requests:?}"
        );
        terminal.press("q").await;
        assert_eq!(terminal.ended().await, 0);
        terminal.waits("the screen before", |screen| !screen.contains("q quit")).await;

        let terminal = Terminal::start(&cluster, "top demo", &[("NO_COLOR", "1")]).await;
        terminal.shows(&["q quit"]).await;
        let screen = terminal.screen_with_colours().await;
        // tmux names the colours of the terminal itself, too.
        let screen = screen.replace("\x1b[39m", "").replace("\x1b[49m", "");
        // The chosen member is the first one. The sequence for reversed text ends in `7m`.
        assert!(screen.contains("7mb ") && !screen.contains("\x1b[3"), "{screen:?}");
    }
}
