labeled = features.training_set(payments_with_labels)
