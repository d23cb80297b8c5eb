"""The scenario of `make simulate`: random workloads under random faults, with invariants.

A run of any kind fails unless all of the following hold:

- No daemon crashes, logs an unexpected exception or answers with an internal error.
- Every read shows all acknowledged writes, and managers have the same state at the same Raft index.
- The database never runs twice, and always finds all its rows. A clone starts nothing.
- A key or token that was rotated never returns.
- A write is applied once, and each action has its outcome.
- A connected majority of healthy managers has a leader within a minute.
- A due time starts one run, and runs do not overlap. A completed service does not run again.
- After the faults, no file and no log has a secret in cleartext.
- A node receives only its own tasks, the secrets of those that have not ended, and the names of
  their networks. A drained node gets no TLS keys.
- No node certificate can sign others. With autolock, no manager has its key in cleartext.
- A manager without a leader shows no service as healthy.
- No two running tasks have the same address.
- A published port never fails for 30 seconds in which a running manager shows no problem about the
  service, the port's node, or a node that has a task of the service.
- After those 30 seconds, no manager shows a healthy cluster for more than 22 seconds. A problem can
  end before its outage does, because a node that has returned must still open its session, get
  the others' keys and addresses, and start its tasks.
- After the faults, the cluster converges and shows no problem. A new task starts on each node, and
  removed services leave nothing behind.
"""
