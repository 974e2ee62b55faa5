# The second queue takes all other metrics.
- {action: drop, source_labels: [important], regex: "true"}
