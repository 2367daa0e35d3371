apiVersion: v2
name: hathi
description: PostgreSQL with automatic failover, without an operator.
type: application
# scripts/release sets both versions to that of hathi.
version: 0.3.0
appVersion: "0.3.0"
kubeVersion: ">= 1.26.0-0"
keywords: [postgresql, high-availability, patroni]
