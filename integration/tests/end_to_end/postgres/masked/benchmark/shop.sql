-- Each customer has one address, three orders and five items, which makes ten rows.
CREATE TABLE customers AS SELECT n AS id, 'user' || n || '@' || left(md5(n::text), 8) || '.test' AS email,
        'Name ' || left(md5('name' || n), 12) AS full_name, '+49' || n::bigint * 7919 % 1000000007 AS phone,
        date '1950-01-01' + n % 20000 AS born, md5('password' || n) AS password_hash, md5('token' || n)::uuid AS token,
        timestamptz '2020-01-01 00:00Z' + n * interval '1 min' AS created_at
    FROM generate_series(1, :customers) n;
CREATE TABLE addresses AS SELECT n AS id, n AS customer, n % 200 || ' ' || left(md5('street' || n), 14) AS street,
        left(md5('city' || n % 5000), 10) AS city, lpad((n % 99999)::text, 5, '0') AS postcode, text 'DE' AS country
    FROM generate_series(1, :customers) n;
CREATE TABLE orders AS SELECT n AS id, (1 + n::bigint * 7919 % :customers)::int AS customer,
        (ARRAY['open', 'paid', 'shipped'])[1 + n % 3] AS state, (n % 50000 / 100.0)::numeric(10, 2) AS total,
        md5('payment' || n) AS payment_reference, CASE WHEN n % 5 = 0 THEN repeat(md5(n::text), 3) END AS note,
        timestamptz '2021-01-01 00:00Z' + n * interval '20 s' AS created_at
    FROM generate_series(1, 3 * :customers) n;
CREATE TABLE items AS SELECT n AS id, 1 + n % (3 * :customers) AS purchase, 'SKU-' || n % 10000 AS product,
        1 + n % 4 AS quantity, (n % 9000 / 100.0)::numeric(10, 2) AS price
    FROM generate_series(1, 5 * :customers) n;

ALTER TABLE customers ADD PRIMARY KEY (id), ADD UNIQUE (email), ADD UNIQUE (token);
ALTER TABLE addresses ADD PRIMARY KEY (id), ADD FOREIGN KEY (customer) REFERENCES customers;
ALTER TABLE orders ADD PRIMARY KEY (id), ADD FOREIGN KEY (customer) REFERENCES customers;
ALTER TABLE items ADD PRIMARY KEY (id), ADD FOREIGN KEY (purchase) REFERENCES orders;
CREATE INDEX ON customers (full_name);
CREATE INDEX ON addresses (customer);
CREATE INDEX ON orders (customer);
CREATE INDEX ON orders (created_at);
CREATE INDEX ON items (purchase);
CREATE INDEX ON items (product);
