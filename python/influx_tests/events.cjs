// Writes equal events with InfluxDB's JavaScript client, which chooses their times: events.cjs URL BUCKET COUNT
const { InfluxDB, Point } = require("@influxdata/influxdb-client");

const [url, bucket, count] = process.argv.slice(2);
const writer = new InfluxDB({ url }).getWriteApi("any", bucket);
for (let event = 0; event < Number(count); event++) {
  writer.writePoint(new Point("click").tag("page", "home").intField("value", 1));
}
writer.close();
