# The Pods agree here on when to use new credentials. It also has the settings that the last release has declared.
apiVersion: v1
kind: Secret
metadata:
  name: {{ include "hathi.name" . }}-state
  labels: { {{- include "hathi.objectLabels" . -}} }
  annotations: {helm.sh/resource-policy: keep, hathi/fixed-values: {{ include "hathi.fixedValues" . }}}
