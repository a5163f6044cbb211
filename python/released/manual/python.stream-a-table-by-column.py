for batch in table.batches(columns=["at", "celsius"], start=at, where="celsius > 20"):
    print(batch.num_rows)  # a pyarrow.RecordBatch
