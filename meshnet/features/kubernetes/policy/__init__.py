"""Supplies the policy engine with the cluster's NetworkPolicies (docs/guides/kubernetes-policy.md).

The `source` streams the facts, `PodAdmission` delays a new pod until its facts have been streamed,
and the `marker` tells a starting node whether to expect any policy. `backends` resolves a Service
for `meshnet policy test`.
"""
