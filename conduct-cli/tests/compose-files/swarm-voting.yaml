# valid: vote
services:
  vote:
    image: registry.example:5000/polls/vote:2
    deploy:
      mode: replicated
      replicas: 6
      update_config: {parallelism: 2, delay: 10s, order: start-first, failure_action: rollback}
      restart_policy:
        condition: on-failure
        max_attempts: 3
      placement:
        max_replicas_per_node: 2
        constraints: [node.role == worker, node.labels.zone!=east] # warning: no node has the role worker unless you assign it
      resources:
        limits: {cpus: '0.50', memory: 50M}
        reservations: {cpus: 0.25, memory: 20M}
