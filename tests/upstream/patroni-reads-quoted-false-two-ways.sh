#!/bin/bash
# Patroni 4.1.5: in one dynamic configuration, the text "false" switches some keys off and others on.
#
# Guess: a switch with the value "false" is off, because Patroni accepts texts such as "on" and "false" for switches, and
# templates and JSON clients often send texts.
# Seen: that holds for `synchronous_mode` and `use_slots`. But `use_pg_rewind` and
# `remove_data_directory_on_diverged_timelines` are on, and the second one permits the removal of a data directory.
# The script asks Patroni's own objects; it starts no server.
#
#   synchronous_mode False
#   use_slots False
#   use_pg_rewind True
#   remove_data_directory_on_diverged_timelines True
set -euo pipefail
dir=$(mktemp -d)
trap 'rm -rf "$dir"' EXIT
cd "$dir"
python3 -m venv venv
venv/bin/pip --disable-pip-version-check -q install patroni==4.1.5 'psycopg[binary]==3.2.3' 2>pip.log
venv/bin/python - >seen <<'PYTHON'
import json
from types import SimpleNamespace

from patroni import global_config
from patroni.config import Config
from patroni.dcs import Cluster, ClusterConfig
from patroni.postgresql.rewind import Rewind

switches = ["use_slots", "use_pg_rewind", "remove_data_directory_on_diverged_timelines"]
document = {"synchronous_mode": "false", "postgresql": dict.fromkeys(switches, "false")}
stored = ClusterConfig.from_node(1, json.dumps(document))
with open("node.yml", "w") as file:
    json.dump({"name": "a", "scope": "s", "postgresql": {"authentication": {}}}, file)
config = Config("node.yml", validator=None)
config.set_dynamic_configuration(stored)
cluster = global_config.from_cluster(Cluster(None, stored, *Cluster.empty()[2:]))
rewind = Rewind(SimpleNamespace(config=config["postgresql"]))
print("synchronous_mode", cluster.is_synchronous_mode)
print("use_slots", cluster.use_slots)
print("use_pg_rewind", rewind.enabled)
print(switches[2], rewind.should_remove_data_directory_on_diverged_timelines)
PYTHON
cat seen
diff seen - <<'EXPECTED' || { echo CHANGED; exit 1; }
synchronous_mode False
use_slots False
use_pg_rewind True
remove_data_directory_on_diverged_timelines True
EXPECTED
echo "AS DESCRIBED"
