---
namespace: hathi
name: postgresql
version: 0.3.0
description: Installs hathi, and makes, changes and updates highly available PostgreSQL clusters.
readme: README.md
authors: [The maintainers of hathi]
license: [Apache-2.0]
repository: https://hathi.example/
tags: [database, linux]
