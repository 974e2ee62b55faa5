# The first queue takes the metrics that important.yaml marks.
- {action: keep, source_labels: [important], regex: "true"}
- {action: labeldrop, regex: important}
