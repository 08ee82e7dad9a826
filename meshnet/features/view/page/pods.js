// Reads the identity of a Kubernetes pod from the labels that its node publishes.

const NAME = "io.kubernetes.pod.name";
const NAMESPACE = "io.kubernetes.pod.namespace";
const WORKLOAD = "meshnet.workload";

/** Return an endpoint's {namespace, workload, labels}. Only a pod has the first two, which its `labels` omit. */
export function splitPodLabels(endpoint) {
  if (!endpoint.labels[NAMESPACE]) return { labels: endpoint.labels };
  const { [NAME]: _name, [NAMESPACE]: namespace, [WORKLOAD]: workload, ...labels } = endpoint.labels;
  return { namespace, workload, labels };
}
