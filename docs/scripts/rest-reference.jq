# Makes docs/rest-api.md of src/api/openapi.json, up to the rows of the metrics, which a test writes. Called by scripts/book.

def text: (. // "") | gsub("<"; "&lt;") | gsub("\\|"; "\\|") | gsub("\\*"; "\\*");
def code: map("`\(.)`") | join(", ");
def table($head; rows): "", $head, ($head | gsub("[^|]+"; "---")), rows;

# The path of which this one is another name, or else itself.
def original: (.summary | capture("^As (?<path>/[a-z-]*)\\.").path) // .path;
# Only members and routers send these, and the last one has no effect.
def is_internal: .tags[0] == "members"
  or (.path | IN("/heartbeat", "/page_lsns", "/upgrade_bundle", "/switchover/paused", "/sigterm"));
def inputs: [(.parameters[]? | select(.in == "query").name), (.requestBody.content."application/json".schema.properties // {} | keys[])];
def request: "\(.method | ascii_upcase) \(.path)";
# The refusals that all protected paths have in common.
def is_common: .key | IN("401", "403", "408", "411", "413");

[.paths | to_entries[] | .key as $path | .value | del(.head, .options) | to_entries[] | .value + {$path, method: .key}] as $all
| ($all | map(select(.tags[0] == "health checks"))) as $checks
| "<!-- Written by scripts/book --update from src/api/openapi.json and the /metrics of real members. -->",
  "# REST API and metrics",
  "",
  "Each agent serves this API at `restapi.listen`, usually on port 8008.",
  "Its `/openapi.json` describes every parameter, field and status.",
  "Requests that change something need [the configured login, address or certificate](security.md#the-rest-api).",
  "",
  "## Health checks",
  "",
  "These paths answer `GET`, `HEAD` and `OPTIONS` with status 200 if their condition holds, and otherwise with 503.",
  "An unknown path always gets 503.",
  table("| Path | Condition |";
    $checks[] | select(original == .path) | .path as $path
    | "| \([$checks[] | select(original == $path).path] | code) | \(.summary | text) |"),
  "",
  "The checks that a standby can pass take further conditions, as in `/replica?lag=16MB`:",
  table("| Parameter | Meaning |"; [$checks[].parameters[]?] | unique[] | "| `\(.name)` | \(.description | text) |"),
  "",
  "## Requests",
  "",
  "Inputs are parameters of the URL, or for `POST` fields of a JSON body.",
  table("| Request | Inputs | Meaning |";
    $all[] | select(.tags[0] != "health checks" and (is_internal | not))
    | "| `\(request)` | \(inputs | code) | \(.summary | text) |"),
  "",
  "The other paths of `/openapi.json` are for the members themselves.",
  "A method that a path does not support gets status 501.",
  "A request that needs a login or has a body may get these:",
  table("| Status | Meaning |";
    [$all[].responses | with_entries(select(is_common))] | add | to_entries | sort_by(.key)[]
    | "| \(.key) | \(.value.description | text) |"),
  "",
  "## Metrics",
  "",
  "Each series of `GET /metrics` has the labels `scope` (the cluster) and `name` (the member), besides those shown.",
  "[Monitor the cluster](monitoring.md#set-up-prometheus) has alert rules and a dashboard.",
  table("| Metric | Type | Meaning |"; empty)
