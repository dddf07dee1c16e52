// Cluster time. The browser's clock may be wrong, and deadlines expire by the cluster's clock.
let offsetMs = 0;

/** Sets the clock offset from the timestamp of a response that has just arrived. */
export const syncClock = (ms) => {
  offsetMs = ms - Date.now();
};

export const clusterNow = () => Date.now() + offsetMs;
