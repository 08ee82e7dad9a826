# A base for your own overlay, which can set the image:
#
#   resources: [path/to/deploy/kubernetes]
#   images: [{name: localhost/meshnet, newName: registry.example/meshnet}]
#
# Do not set `namespace` in an overlay: two of the Roles must stay in kube-system and default.
# Use `meshnet kubernetes manifest --namespace` instead.
apiVersion: kustomize.config.k8s.io/v1beta1
kind: Kustomization
resources: [meshnet.yaml]
