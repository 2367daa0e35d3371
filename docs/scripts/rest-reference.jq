# Makes docs/reference/rest-api.md of src/api/openapi.json. Called by scripts/book.

def text: (. // "") | gsub("<"; "&lt;") | gsub("\\|"; "\\|") | gsub("\\*"; "\\*");

def kind:
  if type != "object" then "any"
  elif ."$ref" then ."$ref" | split("/") | last | "[\(.)](#\(ascii_downcase))"
  elif has("const") then "`\(.const)`"
  elif .enum then .enum | map("`\(.)`") | join(", ")
  elif .oneOf // .anyOf then (.oneOf // .anyOf) | map(kind) | join(" or ")
  elif .items then "list of \(.items | kind)"
  else [.type // "any"] | flatten | join(" or ")
  end;

# One row for each field, and for the fields below it.
def fields($prefix):
  objects | (.required // []) as $required | (.properties // {}) | to_entries[] | .key as $key | .value
  | "| `\($prefix)\($key)` | \(kind)\(if $required | index([$key]) then "; required" else "" end) | \(.description | text) |",
    fields("\($prefix)\($key)."), (.items | fields("\($prefix)\($key)[]."));

def table($head; rows): [rows] | select(length > 0) | "", $head, ($head | gsub("[^|]+"; "---")), .[];
def field_table: table("| Field | Type | Meaning |"; fields(""));
def parameter_table: table("| Parameter | Type | Meaning |"; .[]? | "| `\(.name)` | \(.schema | kind) | \(.description | text) |");
def json: .content."application/json".schema // empty;
def response_table:
  table("| Status | Meaning | As JSON |";
    to_entries | sort_by(.key)[] | "| \(.key) | \(.value.description | text) | \((.value | json | kind) // "") |");

# The refusals that all protected paths have in common.
def is_common: .key | IN("401", "403", "408", "411", "413");

def operation:
  "", "### \(.method | ascii_upcase) \(.path | gsub("\\{"; "\\{") | gsub("\\}"; "\\}"))", "", (.summary, .description // empty | text),
  (.parameters | parameter_table),
  (.requestBody // empty | "", "Body (\(json | kind)): \(.description | text)", (json | field_table)),
  (.responses | with_entries(select(is_common | not)) | response_table);

# The health checks differ only in their condition.
def health_checks:
  table("| `GET`, `HEAD`, `OPTIONS` | Condition | Parameters |";
    .[] | "| `\(.path)` | \(.summary | text) | \([.parameters[]? | "`\(.name)`"] | join(", ")) |"),
  ([.[].parameters[]?] | unique | parameter_table),
  (map(.responses) | add | response_table);

[.paths | to_entries[] | .key as $path | .value | del(.head, .options) | to_entries[] | .value + {$path, method: .key}] as $all
| "<!-- Written by scripts/book --update from src/api/openapi.json. -->",
  "# REST API", "", (.info.description | gsub("\\. "; ".\n")),
  "Each member serves this description as `/openapi.json`.",
  "", "A path that checks its clients, or that takes a body, may also give these answers:",
  ([$all[].responses | with_entries(select(is_common))] | add | response_table),
  (.tags[].name as $tag
    | "", "## \($tag[:1] | ascii_upcase)\($tag[1:])",
      ($all | map(select(.tags[0] == $tag)) | if $tag == "health checks" then health_checks else .[] | operation end)),
  "", "## Documents",
  (.components.schemas | to_entries[] | "", "### \(.key)", (.value | (.description // empty | "", text), field_table))
