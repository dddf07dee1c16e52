- {op: add, path: /spec/template/spec/containers/0/command, value: [sleep, infinity]}
- {op: remove, path: /spec/template/spec/containers/0/args}
- {op: remove, path: /spec/template/spec/containers/0/startupProbe}
- {op: remove, path: /spec/template/spec/containers/0/livenessProbe}
- {op: remove, path: /spec/template/spec/containers/0/readinessProbe}
# `sleep` ignores SIGTERM as PID 1.
- {op: replace, path: /spec/template/spec/terminationGracePeriodSeconds, value: 1}
