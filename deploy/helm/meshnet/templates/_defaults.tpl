{{- define "meshnet.restoreDefaults" }}
{{- if not (hasKey .Values "enabled") }}
{{- $_ := mergeOverwrite .Values (mergeOverwrite (fromJson `{"enabled": true, "image": {"repository": "localhost/meshnet", "tag": "", "pullPolicy": "IfNotPresent"}, "imagePullSecret": "", "imagePullSecrets": [], "cniBinDir": "/opt/cni/bin", "cniConfDir": "/etc/cni/net.d", "env": {}, "args": [], "admissionPolicy": true, "resources": {"requests": {"cpu": "100m", "memory": "200Mi"}}, "nodeSelector": {"kubernetes.io/os": "linux"}, "tolerations": [{"operator": "Exists"}], "priorityClassName": "system-node-critical", "podLabels": {}, "podAnnotations": {}, "podMonitor": {"enabled": false, "labels": {}, "interval": "30s"}, "prometheusRule": {"enabled": false, "labels": {}}}`) (deepCopy .Values)) }}
{{- end }}
{{- end }}
