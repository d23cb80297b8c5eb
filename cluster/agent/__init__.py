"""The worker side of a node: runs its tasks, publishes their endpoints, plans its data plane.

`worker.Worker` is what the node drives. Modules marked (p) are pure.

Modules:
    applied: (p) what a node says of the draining tasks that its plan avoids
    claims: (p) who is right when two endpoints claim one thing
    downtime: how long the agent was down
    drain: (p) whether every node has stopped using a task
    edges: (p) what the node serves by names on the web
    endpoints: (p) what this node's own tasks offer, as the managers allocated it
    execution: (p) a task as the runtime wants it
    gossip_view: (p) what gossip says of the other nodes, as far as the managers have signed it
    health: (p) whether a task is well, as its checks tell
    health_monitor: runs the checks of a node's tasks: the shell of health
    hosts: which dead members' hosts live
    listener: shell of the gossip_view: looks at gossip, a few proofs at a time
    local_restart: (p) whether and when a task restarts without a manager
    local_task: what is known of one task, and what all of a node share
    memo: results of pure functions, kept from one plan to the next
    network_plan: the plan of one overlay network
    overlap: (p) whether an at-most-one task must wait for another process of its node
    plan_loop: shell of planner and publisher
    planner: (p) assignment x records x live members -> NodePlan
    publisher: what gossip is to say of this node
    stack_start: (p) delays the first tasks of a stack until all its services exist
    state_file: what the agent remembers over a restart
    taken_ports: ports of this node that programs of its machine listen on
    task_files: (p) the files that a task reads: its secrets and configs
    task_machine: (p) the next step of one task
    task_runner: shell of the task machine
    task_table: the tasks of this node and what they belong to
    traffic: (p) which peers receive new connections, and which keep their open ones
    worker: the agent of one node
"""
