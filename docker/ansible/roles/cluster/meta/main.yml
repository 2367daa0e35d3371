---
galaxy_info:
  author: The maintainers of hathi
  description: Makes a highly available PostgreSQL cluster of the hosts of one group.
  license: Apache-2.0
  min_ansible_version: "2.16"
