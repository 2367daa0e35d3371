#!/usr/bin/python
"""Runs one command of hathi, and returns its JSON document."""

DOCUMENTATION = """
module: hathi
short_description: Run a command of hathi
description:
  - Runs the command with C(--json), and returns the fields of its document.
  - In check mode, a command that has C(--dry-run) gets that option, and any other change is only reported.
author: The maintainers of hathi
options:
  cluster: {description: Run C(hathi ctl) with the file of this cluster., type: str}
  argv: {description: The command and its arguments., type: list, elements: str, required: true}
  options: {description: Long options with their values. Empty values are left out., type: dict, default: {}}
  secret: {description: The content for C(--secret-file)., type: str}
  settings: {description: The document for C(--apply)., type: dict}
"""

EXAMPLES = """
- name: Wait for the standbys
  hathi.postgresql.hathi: {cluster: shop, argv: [wait, all-streaming]}
"""

import json

from ansible.module_utils.basic import AnsibleModule

READERS = ("list", "wait", "health", "ctl clusters", "show-config", "dsn", "dcs status")
HAVE_DRY_RUN = ("init", "edit-config", "set-floating-address", "renew-certificate")


def main():
    module = AnsibleModule(
        argument_spec={
            "cluster": {"type": "str"},
            "argv": {"type": "list", "elements": "str", "required": True},
            "options": {"type": "dict", "default": {}},
            "secret": {"type": "str", "no_log": True},
            "settings": {"type": "dict"},
        },
        mutually_exclusive=[("secret", "settings")],
        supports_check_mode=True,
    )
    given, line = module.params, " ".join(module.params["argv"])
    words = [module.get_bin_path("hathi", required=True)]
    if given["cluster"]:
        words += ["ctl", "-c", "/etc/hathi/%s.yml" % given["cluster"]]
    words += given["argv"] + ["--json"]
    for name, value in given["options"].items():
        # YAML reads yes and no as Booleans.
        value = ("yes" if value else "no") if isinstance(value, bool) else value
        if value not in (None, "", []):
            words.append("--%s=%s" % (name, ",".join(value) if isinstance(value, list) else value))
    data = given["secret"]
    if data is not None:
        words.append("--secret-file=-")
    elif given["settings"] is not None:
        data = json.dumps(given["settings"])
        words.append("--apply=-")

    is_reader = line.startswith(READERS)
    if module.check_mode and not is_reader:
        if not line.startswith(HAVE_DRY_RUN):
            module.exit_json(changed=True, messages=["Would run: " + " ".join(words)])
        words = [word for word in words if word not in ("--force", "--dry-run")] + ["--dry-run"]
    status, output, errors = module.run_command(words, data=data or "\n", expand_user_and_vars=False)
    try:
        document = json.loads(output)
    except ValueError:
        module.fail_json(msg=errors.strip(), rc=status)
    if status != 0:
        module.fail_json(msg=document.pop("error", None) or "; ".join(document["messages"]), **document)
    document.setdefault("changed", not is_reader)
    module.exit_json(notices=errors.splitlines(), **document)


if __name__ == "__main__":
    main()
