import duckdb, polars

rows = table.batches(columns=["sensor", "celsius"])
print(duckdb.sql("select sensor, avg(celsius) from rows group by sensor"))

roof = polars.DataFrame(table.batches("roof")).sort("at")
hours = roof.group_by_dynamic("at", every="1h").agg(polars.col("celsius").mean())
table.put_all(hours.with_columns(sensor=polars.lit("roof, hourly")), if_absent=True)
